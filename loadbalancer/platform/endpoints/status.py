"""The endpoints `/lb/status` and `/lb/usage`, which provide the data for `loadbalancer status` and for the
dashboard.
"""

import asyncio
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import repeat

from pydantic import BaseModel, Field
from quart import Quart, Response, request
from quart_schema import document_querystring, document_response

from loadbalancer import __version__
from loadbalancer.admin.common.response_schemas import document_errors, make_response_type
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.service_context import (
    current_pool,
    get_current_service_name,
)
from loadbalancer.admin.common.validation import validate_fields
from loadbalancer.api.advice import advise_on_drift
from loadbalancer.api.commands import list_commands
from loadbalancer.api.defaults import get_state_folder
from loadbalancer.api.deployments import PageCheckList
from loadbalancer.api.destinations import add_destination
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.replicas import UsageReport
from loadbalancer.api.status import BufferingSummary, StatusReport, TrafficStats
from loadbalancer.artifacts.disk import LOW_SPACE_BYTES, read_free_space
from loadbalancer.config.service_spec import WEB
from loadbalancer.config.services import ServiceSettings, get_home_path
from loadbalancer.fleet.core import ReplicaPool
from loadbalancer.net.speedups import SPEEDUPS
from loadbalancer.platform.certificates.status import CertificateState, describe_missing_host
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.control.planner import list_serving
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.control.unsafe_entries import check_running_service
from loadbalancer.platform.deploy.exposure import check_exposure
from loadbalancer.platform.deploy.page_checker import check_serving_pages
from loadbalancer.platform.endpoints.context import current_service, find_current_controller
from loadbalancer.platform.endpoints.serializers import (
    serialize_certificate,
    serialize_problem,
    serialize_service,
    serialize_traffic,
)
from loadbalancer.platform.endpoints.services import has_service_prefix
from loadbalancer.platform.endpoints.slow_checks import SlowChecks
from loadbalancer.platform.plan.access_map import AccessMap
from loadbalancer.platform.plan.checks.open_services import describe_stored_leaks, group_leaks
from loadbalancer.platform.playground.clicked_faults import ClickedFaults
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.state.deployment import Deployment
from loadbalancer.platform.state.rollback import list_unconfirmed_controls
from loadbalancer.platform.status.broken_links import find_broken_links
from loadbalancer.platform.status.cron_problems import list_cron_problems
from loadbalancer.platform.status.diagnosis import Diagnosis, ServiceStatus
from loadbalancer.platform.status.failing_replicas import find_failing_warning
from loadbalancer.platform.status.kept_data import describe_kept_data
from loadbalancer.platform.status.problems import (
    ServiceConfigProblem,
    describe_config_warning,
    describe_exposure,
    describe_failed_instance,
    describe_failed_rollback,
    describe_held_controls,
    describe_kept_replicas,
    describe_low_disk_space,
    describe_missing_certificate,
    describe_pending_options,
    describe_recovered_list,
    describe_recovered_service,
    describe_reverted_rollback,
    describe_split_change,
    describe_unsafe_settings,
    find_failed_change,
    find_outdated_failure,
    find_reverted_rollback,
    find_split_change,
    list_ignored_tokens,
    list_problems,
)
from loadbalancer.platform.status.summary import (
    ServedBy,
    ServiceSummary,
    Severity,
    StatusProblem,
    get_severity,
    rank_severity,
    summarize_middleware,
)
from loadbalancer.platform.status.unanswered_warning import find_unanswered_warning
from loadbalancer.platform.status.urls import (
    find_worst_certificate,
    format_routes,
    get_effective_status,
    list_urls,
)
from loadbalancer.platform.status.verdict import summarize_status
from loadbalancer.routing.server_kind import is_buffered
from loadbalancer.telemetry.rates import SAMPLES_PER_MINUTE
from loadbalancer.util.clock_and_random import wall_time
from loadbalancer.util.tasks import collect_gradually, start_task

TAG_CACHE_SECONDS = 10.0
"""How long `/lb/status` caches which image a tag points to. The dashboard polls every second, so each request
would otherwise repeat the lookup.
"""

FOLDER_CACHE_SECONDS = 60.0
"""How long `/lb/status` caches whether a `folder` has been edited."""


StatusResponse = make_response_type(
    "StatusResponse", StatusReport, "The overall status, with each problem and a suggested fix."
)


UsageResponse = make_response_type(
    "UsageResponse", UsageReport, "The memory and CPU that the replicas and workers of a service use."
)


PageChecksResponse = make_response_type(
    "PageChecksResponse", PageCheckList, "What a replica in rotation responds for the check-paths."
)


class StatusQuery(BaseModel):
    """Query parameters of `/lb/status`."""

    also: str = Field("", description="services to judge with the one in the path, separated by commas")


def add_status_endpoint(app: Quart, control: Control) -> None:
    slow_checks = SlowChecks(control)

    @app.get("/lb/usage")
    @document_response(UsageResponse)
    async def usage() -> Response:
        """Measure the memory and CPU of each replica and worker."""
        measured = await current_pool().resources.get_usage()
        return success_response(UsageReport(replicas=measured))

    @app.post("/lb/check-pages")
    @document_response(PageChecksResponse)
    @document_errors(403)
    async def check_pages() -> Response:
        """Request the `check-paths` from a replica in rotation."""
        service = current_service()
        checks = await check_serving_pages(service.pool.replica_set.members(), service.effective_config)
        return success_response(PageCheckList(checks=[check.as_dict() for check in checks]))

    @app.get("/lb/status")
    @document_querystring(StatusQuery)
    @document_response(StatusResponse)
    async def status() -> Response:
        """Get the status of all services, or of the one in the path, with problems and suggested fixes."""
        query = validate_fields(StatusQuery, request.args.to_dict())
        found = await slow_checks.list_problems()
        return success_response(await build_status_report(control, also=query.also.split(","), found=found))


async def build_status_report(
    control: Control,
    clicked: ClickedFaults | None = None,
    also: Collection[str] = (),
    found: Sequence[StatusProblem] = (),
) -> StatusReport:
    """Return the status for the current request.

    Args:
        clicked: The playground's faults, if the problems that they cause should be left out.
        also: The services to judge together with the one in the path.
        found: The problems that `SlowChecks` has found.
    """
    kept_data = await control.list_kept_data()
    broken_links = await find_broken_links([each.service for each in control.controllers.values()])
    name, file = get_current_service_name(), control.find_config_file()
    judged = {name, *also}
    controllers = list(control.controllers.values())

    # These are read together, or a host that is published in between would seem to have no certificate.
    published = [controller.published for controller in controllers]
    certificates = control.context.certificates.list_states()

    config_errors, config_warnings = control.list_config_errors(), control.context.warnings
    if has_service_prefix():
        config_errors = [error for error in config_errors if _concerns_any(error, judged)]
        config_warnings = tuple(
            warning for warning in config_warnings if not warning.service or warning.service in judged
        )

    diagnoses = await asyncio.gather(
        *(start_task(controller.sampler.monitor.diagnose_with_output()) for controller in controllers)
    )
    destinations = control.desired.destinations
    rows = await _summarize_services(controllers, published, diagnoses, certificates, destinations, file)

    # The playground exists only beside a single service.
    excused = clicked.hostnames if clicked else set()
    if clicked and excused:
        diagnoses = [await controllers[0].sampler.monitor.diagnose_with_output(clicked.discount)]

    warnings = [describe_config_warning(warning) for warning in config_warnings if not warning.is_note]
    warnings += _find_server_warnings(control)
    warnings += describe_kept_data(kept_data, control.controllers)
    warnings += found
    warnings += broken_links
    for open_name, leaks in group_leaks(AccessMap(list_serving(control.controllers))).items():
        names = dict.fromkeys([open_name, *(leak.closed.entry.name for leak in leaks)])
        warnings += describe_unsafe_settings([*names], describe_stored_leaks(leaks, file))
    for controller, row in zip(controllers, rows, strict=True):
        if row.certificate is not None and row.certificate not in certificates:
            warnings.append(describe_missing_certificate(row.service, row.certificate))
        warnings += _find_service_warnings(controller.service, row, excused)
        if unsafe := check_running_service(controller, control.desired, file):
            warnings += describe_unsafe_settings([row.service], unsafe)
        if crashes := controller.sampler.monitor.crash_suspects.find_warning(row.service):
            warnings.append(crashes)
        warnings += (
            StatusProblem(Severity.WARN, each.title, each.problem, each.remedy, services=(row.service,))
            for each in controller.memory_restarts.find_warnings().values()
        )
        states = (other.service.desired for other in controllers)
        if kept := find_split_change(controller.service.desired, states):
            warnings.append(describe_split_change(row.service, kept))

    unmatched = control.context.registry.metrics.counters.unmatched_requests
    problems = list_problems(
        list(zip(published, diagnoses, strict=True)),
        certificates,
        _drop_outdated_errors(config_errors, controllers),
        [entry for entry in unmatched if wall_time() - entry.at < SAMPLES_PER_MINUTE],
        warnings,
        destinations,
        _find_failed_changes(controllers),
        file,
    )

    problems = [_name_destination(problem, destinations) for problem in problems]

    judged_rows = rows
    if has_service_prefix():
        problems = [problem for problem in problems if not problem.services or judged & {*problem.services}]
        judged_rows = [row for row in rows if row.service in judged]
    level, verdict = summarize_status(judged_rows, problems)
    if clicked and excused and not diagnoses[0].problem:
        # The pool takes a frozen replica for a busy one, which is no problem. The playground knows better.
        clicked_level = rows[0].level
        if clicked_level is Severity.GOOD and clicked.has_visible_fault:
            clicked_level = Severity.WARN

        if clicked_level is not Severity.GOOD:
            level = min(level, clicked_level, key=rank_severity)
            verdict = clicked.describe_state(rows[0].state)

    report = StatusReport(
        level=level.value,
        verdict=verdict,
        verdict_commands=list_commands(verdict),
        problems=list(map(serialize_problem, problems)),
        services=list(map(serialize_service, rows)),
        certificates=list(map(serialize_certificate, certificates)),
        service=name,
        replicas=_get_replica_traffic(),
        release=__version__,
        config_file=file,
    )
    if os.environ.get("LOADBALANCER_IN_IMAGE"):
        report["image_build"] = "interpreted" if SPEEDUPS is None else "compiled"
    return report


async def _summarize_services(
    controllers: Sequence[ServiceController],
    published: Sequence[ServiceSettings],
    diagnoses: Sequence[Diagnosis],
    certificates: Sequence[CertificateState],
    destinations: Mapping[str, str],
    file: str,
) -> list[ServiceSummary]:
    rows = await collect_gradually(
        _summarize_service(controller, service, diagnosis, certificates, published)
        for controller, service, diagnosis in zip(controllers, published, diagnoses, strict=True)
    )

    services = [controller.service for controller in controllers]
    completed = map(_add_drift, rows, services, repeat(destinations), repeat(file))
    return await asyncio.gather(*map(start_task, completed))


def _find_failed_changes(controllers: Sequence[ServiceController]) -> dict[str, Deployment]:
    return {
        controller.published.name: deployment
        for controller in controllers
        if (deployment := find_failed_change(controller.service.desired))
    }


def _name_destination(problem: StatusProblem, destinations: Mapping[str, str]) -> StatusProblem:
    destination = destinations.get(next(iter(problem.services), ""))
    return replace(problem, remedy=add_destination(problem.remedy, destination))


async def _add_drift(
    row: ServiceSummary, service: Service, destinations: Mapping[str, str], file: str
) -> ServiceSummary:
    drift = await service.find_drift(TAG_CACHE_SECONDS)
    drift += await service.history.find_folder_drift(service.desired.current_version, FOLDER_CACHE_SECONDS)
    sentences = advise_on_drift(service.name, drift, is_project=bool(row.project), file=file)
    destination = destinations.get(row.service, "")
    advice = [add_destination(sentence, destination) for sentence in sentences]

    # A deployment is about to remove the difference, and a failed one is a problem with advice of its own.
    has_failed = find_failed_change(service.desired) and not find_outdated_failure(service.desired)
    if row.deploying is not None or has_failed:
        advice = []
    return replace(row, drift=tuple(drift), drift_advice=tuple(advice), destination=destination)


def _get_replica_traffic() -> dict[str, TrafficStats]:
    if (current := find_current_controller()) is None:
        return {}
    return {
        replica.hostname: serialize_traffic(current.sampler.rates.get_replica_traffic(replica.hostname))
        for replica in current.pool.replica_set.replicas
    }


def _drop_outdated_errors(
    config_errors: Sequence[str], controllers: Sequence[ServiceController]
) -> list[str]:
    """Return the configuration's errors, without the failed deployments that a rollback has followed."""
    outdated = {
        (controller.published.name, deployment.id)
        for controller in controllers
        if (deployment := find_outdated_failure(controller.service.desired))
    }

    errors = []
    for error in config_errors:
        # A warning names an access control that is not in effect, and a rollback does not change that.
        if (
            isinstance(error, ServiceConfigProblem)
            and (error.service, error.deployment) in outdated
            and not error.warning
        ):
            continue
        errors.append(error)
    return errors


def _concerns_any(error: str, services: Collection[str]) -> bool:
    """Return whether a configuration error concerns one of `services`. An error that names no service, such
    as an unreadable file, holds up the changes of all.
    """
    return not isinstance(error, ServiceConfigProblem) or error.service in services


def _find_server_warnings(control: Control) -> Iterator[StatusProblem]:
    yield from control.startup_problems
    yield from list_ignored_tokens(control.context.settings)

    if options := control.context.pending_options:
        yield describe_pending_options(options)

    if obstacle := control.upgrade.obstacle:
        hint = "meanwhile, nothing is saved, changes are refused, and no cron job runs"
        title = "the state still has the earlier release's format"
        yield StatusProblem(Severity.WARN, title, obstacle, hint, code=ErrorCode.UPGRADE_PENDING)

    free_bytes = read_free_space(get_state_folder())
    if free_bytes is not None and free_bytes < LOW_SPACE_BYTES:
        yield describe_low_disk_space(str(get_state_folder()), free_bytes)

    if control.desired.recovery:
        yield describe_recovered_list(control.desired.recovery)


def _find_service_warnings(
    service: Service, row: ServiceSummary, excused: Collection[str]
) -> Iterator[StatusProblem]:
    """Yield the warnings of a service, except those about failures of the replicas named in `excused`."""
    name, desired = row.service, service.desired
    if problem := service.pool.store.problem:
        hint = "remove that cause; until then, deployments wait and a restart loses changes"
        yield StatusProblem(Severity.WARN, "the state is not saved", problem, hint, services=(name,))
    if desired.recovery:
        yield describe_recovered_service(name, service.name, desired.recovery)

    if failed := desired.failed_rollback:
        yield describe_failed_rollback(name, service.name, failed)
    if held := list_unconfirmed_controls(desired):
        yield describe_held_controls(name, service.name, held, desired.current or 0)
    if reverted := find_reverted_rollback(desired):
        yield describe_reverted_rollback(name, service.name, reverted)

    for warning in service.backend.list_warnings(service.pool.running_spec):
        yield StatusProblem(Severity.WARN, warning.title, warning.problem, warning.remedy, services=(name,))

    if kept := service.pool.autoscaler.scale_down_check.list_kept():
        yield describe_kept_replicas(name, kept)

    yield from list_cron_problems(name, service.name, row.cron)

    # In any other state, the diagnosis has a better explanation.
    members = [replica for replica in service.pool.replica_set.members() if replica.hostname not in excused]
    if row.state is ServiceStatus.SERVING and (unanswered := find_unanswered_warning(name, members)):
        yield unanswered

    if failing := find_failing_warning(name, members, service.pool.replica_set.outliers):
        yield failing

    for replica in service.pool.replica_set.all_replicas:
        if replica.hostname in excused:
            continue
        for instance in replica.instances:
            # An instance that has never served belongs to a failed start, which is reported as such.
            if instance.outlives_failure and instance.serving_since and instance.origin is None:
                yield describe_failed_instance(name, replica.hostname, instance.id)

    exposed = [
        instance
        for replica in service.pool.replica_set.replicas
        for instance in replica.instances
        if instance.exposed_addresses
    ]
    if exposed:
        addresses = [(instance.identity.hostname, instance.exposed_addresses) for instance in exposed]
        is_refused = any(check_exposure(instance, service.effective_config.requests) for instance in exposed)
        yield describe_exposure(name, addresses, is_refused=is_refused)


def _classify_web(service: ServiceSettings, pool: ReplicaPool) -> ServedBy:
    version = pool.version
    if pool.running_spec.upstream:
        return ServedBy.UPSTREAM
    if version is None:
        return ServedBy.REPLICAS if service.settings.web else ServedBy.NOTHING
    if pool.size or WEB in pool.versions.process_versions:
        return ServedBy.REPLICAS
    return ServedBy.STATIC if version.spec.static else ServedBy.NOTHING


def _summarize_buffering(option: str, pool: ReplicaPool) -> BufferingSummary | None:
    decisions = [
        is_buffered(option, instance.upstream.server_kind)
        for replica in pool.replica_set.replicas
        for instance in replica.instances
        if instance.upstream is not None
    ]
    return BufferingSummary(option=option, is_active=any(decisions)) if decisions else None


def _summarize_service(
    controller: ServiceController,
    service: ServiceSettings,
    diagnosis: Diagnosis,
    certificates: Sequence[CertificateState],
    all_services: Sequence[ServiceSettings],
) -> ServiceSummary:
    pool, desired, sampler = controller.pool, controller.service.desired, controller.sampler

    served_by = _classify_web(service, pool)
    urls: tuple[str, ...] = ()
    certificate = None
    if served_by is not ServedBy.NOTHING:
        urls = list_urls(service, request.host, all_services, certificates)
        if home_path := get_home_path(pool.running_spec):
            urls = tuple(url.rstrip("/") + home_path for url in urls)

        certificate = find_worst_certificate(service, certificates)
        if service.routes and not urls:
            certificate = describe_missing_host()

    state = get_effective_status(diagnosis.state, certificate)
    deployment = desired.preparing or desired.running
    attempts = sampler.monitor.retries.get_counts()
    return ServiceSummary(
        service=service.name,
        addresses=format_routes(service),
        urls=urls,
        state=state,
        deploying=deployment.target if deployment else None,
        is_moved=pool.replica_set.is_moved,
        level=get_severity(state),
        N=pool.size,
        up=pool.replica_set.count_by_state()["up"],
        busy=pool.replica_set.count_busy(),
        version=pool.version.number if pool.version else 0,
        traffic=sampler.rates.get_traffic(),
        retries=attempts.retries,
        hedges=attempts.hedges,
        certificate=certificate,
        has_web=served_by is not ServedBy.NOTHING,
        served_by=served_by,
        buffering=_summarize_buffering(service.settings.buffering, pool),
        cron=tuple(controller.service.cron.describe()),
        commit=pool.version.commit if pool.version else None,
        project=controller.service.effective_config.project or None,
        workers=tuple(process for process in pool.describe_processes() if process["name"] != WEB)
        if pool.replica_set.workers or pool.running_spec.processes
        else (),
        front=summarize_middleware(service, sampler.rejections, maintenance=pool.snapshot.maintenance),
    )
