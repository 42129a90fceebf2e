"""Compares the services of a plan with those that run: their mounts, networks and replica counts. No I/O.

Compose resolves variables and relative paths before `up` sees a mount. A new source may thus be an accident
of the checkout or of the shell, so it always needs a confirmation.

So does a writable mount that is gone from the files. Compose may also replace a service that the plan did not
list, because `volumes_from`, `ipc` or `pid` ties it to one that has changed. If that would discard data, `up`
stops unless it has `--yes`.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import PurePosixPath

from loadbalancer.api.plan import PlanNote, make_data_note
from loadbalancer.api.problems import Problem
from loadbalancer.backends.docker.containers.config import LABEL_NUMBER, get_labels
from loadbalancer.backends.docker.volumes.anonymous import find_unnamed_mounts
from loadbalancer.cli.compose.checks import mounts
from loadbalancer.cli.compose.reading.observed import ObservedProject, get_name, get_service, is_running
from loadbalancer.cli.compose.reading.plan import Plan, ProcessPlan, WebPlan
from loadbalancer.cli.compose.reading.project import ComposeProject, Container
from loadbalancer.config.service_spec import WEB, ServiceSpec
from loadbalancer.config.values.mounts import Mount, list_data_mounts
from loadbalancer.fleet.model.update_order import demands_stop_first
from loadbalancer.migrations.compose import find_former_hostname
from loadbalancer.platform.plan.checks.advice import describe_detachment, is_given_up, summarize_detachment
from loadbalancer.platform.state.config_merge import add_deployed_variables
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.shared_replicas import restarts_replicas


def apply_scaling(plan: Plan, observed: ObservedProject) -> Plan:
    """Return the plan with the counts that `scale` has set, which last until `replicas` is edited."""
    webs = []
    for web in plan.webs:
        first, *workers = (
            replace(process, scaled_to=_find_kept_count(web, process, observed)) for process in web.processes
        )
        webs.append(replace(web, web=first, workers=tuple(workers)))
    return replace(plan, webs=tuple(webs))


def _find_kept_count(web: WebPlan, process: ProcessPlan, observed: ObservedProject) -> int | None:
    saved = observed.saved.get(web.fleet)
    if saved is None:
        return None

    # If autoscaling ends while it has left no replica, the configured count applies.
    kind = web.get_process_type(process)
    is_asleep = (
        not saved.members
        and saved.config is not None
        and saved.config.operation.autoscaling_limits is not None
    )
    if kind == WEB and is_asleep and not process.raw.target_concurrency:
        return None

    applied = saved.applied_replicas if kind == WEB else saved.applied_worker_counts.get(kind)
    count = len(saved.members) if kind == WEB else saved.worker_counts.get(kind)
    return count if str(applied) == str(process.raw.replicas) and count != applied else None


def list_notes(project: ComposeProject, plan: Plan, observed: ObservedProject) -> Iterator[PlanNote]:
    """Yield the steps of a plan that detach or share data, or that disconnect a service."""
    for name in plan.services:
        yield from _compare_mounts(project, plan, observed, name)
        yield from _compare_networks(plan, observed, name)

    for name in plan.after:
        yield from _compare_former_worker(project, name, observed.list_workers(name))

    for web in plan.webs:
        own = observed.find_load_balancer(web.fleet)
        if own is not None and get_service(own) != web.web.service:
            message = f"it is treated as {get_service(own)} renamed, and keeps its versions and its data"
            yield PlanNote(service=web.web.service, code="notice", message=message)

        yield from _compare_hostname(plan, web, observed)
        yield from _list_abandoned_volumes(web, observed)
        yield from _list_undeleted_volumes(web, observed)
        for process in web.processes:
            yield from _compare_replicas(process, observed.list_containers(plan, process.service))
            yield from _compare_writers(plan, web, process, observed)


def _compare_hostname(plan: Plan, web: WebPlan, observed: ObservedProject) -> Iterator[PlanNote]:
    """Warn if the replicas get another hostname, because some programs name their data by it."""
    name = web.web.service
    hostname = plan.model["services"][name].get("hostname")
    own = observed.find_load_balancer(web.fleet)
    if own is None or hostname is None:
        return

    for replica in observed.list_replicas(web.fleet, WEB)[:1]:
        if old := find_former_hostname(hostname, own, replica):
            message = (
                f"it gets its hostname {hostname}, and no longer finds data that it has stored under {old}"
            )
            has_data = any(mount.is_writable for mount in mounts.list_container_mounts([replica]))
            yield make_data_note(name, "detaches_data", message, is_cost=has_data)


def _compare_former_worker(
    project: ComposeProject, service: str, replicas: Sequence[Container]
) -> Iterator[PlanNote]:
    if replicas:
        message = "it is no longer a worker, so Compose runs it in a new container"
        yield PlanNote(service=service, code="notice", message=message)
    for replica in replicas:
        for target, name in find_unnamed_mounts(replica).items():
            command = project.format_command("up", "--detach", "--no-deps", "--force-recreate", service)
            message = (
                f"it would start without its data at {target}, which is in the volume {name}; to keep it, "
                f"first run: {command}"
            )
            yield make_data_note(service, "detaches_data", message)


def _list_abandoned_volumes(web: WebPlan, observed: ObservedProject) -> Iterator[PlanNote]:
    """Yield the replicas' volumes that Compose's container lacks. A stopped load balancer passes none on."""
    plain = observed.list_plain(web.web.service)
    used = {name for container in plain for name in find_unnamed_mounts(container).values()}
    for replica in observed.list_replicas(web.fleet, WEB) if plain else ():
        if int(get_labels(replica)[LABEL_NUMBER]) > len(plain):
            continue  # The next replica with this number gets its volumes.
        for target, name in find_unnamed_mounts(replica).items():
            if name not in used:
                message = (
                    f"it will use {target} from Compose's container, but earlier data is in the volume "
                    f"{name}; to return to that data, and to discard what the container has written, first "
                    f"run: docker rm --force {get_name(plain[0])}"
                )
                yield make_data_note(web.web.service, "detaches_data", message)


def _list_undeleted_volumes(web: WebPlan, observed: ObservedProject) -> Iterator[PlanNote]:
    """Yield the volumes of the replicas that `docker compose down` has left. Its options leave no trace."""
    if observed.find_load_balancer(web.fleet) or observed.list_plain(web.web.service):
        return
    stopped = (replica for replica in observed.list_replicas(web.fleet, WEB) if not is_running(replica))
    used = mounts.list_container_mounts(stopped)
    if targets := [mount.target for mount in used if not mount.source.startswith("/")]:
        message = (
            f"it still has its data at {', '.join(targets)}; `docker compose down --volumes` deletes that "
            "data only with --remove-orphans"
        )
        yield PlanNote(service=web.web.service, code="notice", message=message)


def _compare_mounts(
    project: ComposeProject, plan: Plan, observed: ObservedProject, name: str
) -> Iterator[PlanNote]:
    planned = {mount.target: mount for mount in mounts.list_planned_mounts(plan.model, name)}
    kept = {mount.source for mount in planned.values() if mount.source}
    found = plan.find_process(name)
    disposable = found[0].settings.disposable if found else None

    for mount in _list_current_mounts(project, plan, observed, name):
        new = planned.get(mount.target)
        if not mount.is_writable or mount.source in kept:
            continue

        is_needed = not is_given_up(PurePosixPath(mount.target), disposable or ())
        if is_needed and new is not None and new.source != mount.source:
            old = mounts.describe_source(mount)
            message = f"it would find {mounts.describe_source(new)} at {new.target}, but its data is in {old}"
            if new.source.startswith("/") and mount.source.startswith("/"):
                message += "; to keep it, deploy from the same directory as before, or mount that path"
            yield make_data_note(name, "detaches_data", message)
        elif mount.source:  # An anonymous volume may come from the image, and then it stays.
            # A running load balancer has the same note, so the user sees it once.
            summary = summarize_detachment(mount)
            yield describe_detachment(name, summary, mount, disposable, is_compose=True).to_note()


def _list_current_mounts(
    project: ComposeProject, plan: Plan, observed: ObservedProject, name: str
) -> list[Mount]:
    """Return the mounts of a service's containers, or else the mounts that its last containers had."""
    if containers := observed.list_containers(plan, name):
        return mounts.list_container_mounts(containers)

    if found := plan.find_process(name):
        web, kind = found
        saved = observed.saved.get(web.fleet)
        spec = saved.get_version(saved.current).spec if saved and saved.current else None
        if spec is not None and (kind == WEB or spec.get_process(kind)):
            return list_data_mounts(spec.for_process(kind).all_volumes)

    # After `down`, only the directory tells where the relative paths used to lead.
    previous = project.stored.directory
    return [
        mount._replace(source=previous + mount.source.removeprefix(project.directory))
        for mount in mounts.list_planned_mounts(plan.model, name)
        if previous and PurePosixPath(mount.source).is_relative_to(project.directory)
    ]


def _compare_networks(plan: Plan, observed: ObservedProject, name: str) -> Iterator[PlanNote]:
    planned = {
        plan.model["networks"][key]["name"] for key in plan.model["services"][name].get("networks", ())
    }
    found = plan.find_process(name)
    if found is None:
        return
    web, kind = found
    own = observed.find_load_balancer(web.fleet) if kind == WEB else None
    containers = [own] if own else observed.list_plain(name)
    current = {network for container in containers for network in container["NetworkSettings"]["Networks"]}
    for network in sorted(current - planned):
        message = f"it is on the network {network}, which its next container will not join; see `networks`"
        yield PlanNote(service=name, code="notice", message=message)


def _compare_replicas(process: ProcessPlan, containers: list[Container]) -> Iterator[PlanNote]:
    existing = len({get_labels(container).get(LABEL_NUMBER, container["Id"]) for container in containers})
    current = mounts.list_container_mounts(containers)

    targets = ", ".join(
        mount.target for mount in current if not mount.source and mount.target in process.anonymous_volumes
    )
    if targets and process.count > existing:
        message = f"an added replica does not see the data at {targets}; to share it, use a named volume"
        yield make_data_note(process.service, "detaches_data", message, is_cost=False)

    running = sum(map(is_running, containers))
    if process.count < running and LABEL_NUMBER not in get_labels(containers[0]):
        message = f"it goes from {running} containers to {process.count}; to keep them, set `deploy.replicas`"
        yield PlanNote(service=process.service, code="notice", message=message)

    written = mounts.collect_written_sources(current)
    if written and process.reason and process.scaled_to and process.count > 1:
        message = (
            f"its {process.count} replicas are replaced in turn, so two versions write to {min(written)} "
            "during a deployment; if they must not, first scale it to 1"
        )
        yield make_data_note(process.service, "shares_data", message, is_cost=False)


def _compare_writers(
    plan: Plan, web: WebPlan, process: ProcessPlan, observed: ObservedProject
) -> Iterator[PlanNote]:
    """Warn if a higher count ends the `stop-first` that a single replica has got for its volume.

    The load balancer cannot warn of that, because to it the order seems to have been removed on purpose.
    """
    saved = observed.saved.get(web.fleet)
    if saved is None or saved.current_version is None:
        return
    if process.count <= 1 or process.is_order_chosen or process.raw.update_order == "stop-first":
        return

    kind = web.get_process_type(process)
    count = len(saved.members) if kind == WEB else saved.worker_counts.get(kind)
    start_first = saved.config.start_first if saved.config else ()
    ran_alone = count in (0, 1) and demands_stop_first(saved.current_version.spec, kind, start_first)

    written = mounts.collect_written_sources(mounts.list_planned_mounts(plan.model, process.service))
    if ran_alone and written:
        problem = Problem(
            f"one replica ran alone with stop-first, but {process.count} will now write to {min(written)}",
            "if only one may write to its data, set replicas to 1",
        )
        yield make_data_note(process.service, "shares_data", problem, is_cost=False)


def replaces_replicas(web: WebPlan, observed: ObservedProject, spec: ServiceSpec) -> bool:
    """Return whether a web service has a version, whose replicas would be replaced if it got `spec`."""
    saved = observed.saved.get(web.fleet)
    return saved is not None and saved.current_version is not None and _needs_new_replicas(saved, spec)


def keeps_replicas(web: WebPlan, observed: ObservedProject, spec: ServiceSpec) -> bool:
    """Return whether a web service has a load balancer, whose replicas would all stay if it got `spec`."""
    saved = observed.saved.get(web.fleet)
    if saved is None or observed.find_load_balancer(web.fleet) is None:
        return False
    return not _needs_new_replicas(saved, spec)


def _needs_new_replicas(saved: DesiredService, spec: ServiceSpec) -> bool:
    current = saved.current_version
    if current is None:
        return True

    planned = add_deployed_variables(spec, current, saved.applied)  # `up` keeps them.
    return restarts_replicas(current.spec, planned)
