"""Determines the state in which a service opens: the saved one, or a new one with the first version."""

import asyncio
from collections.abc import Callable, Collection, Sequence
from functools import partial

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.problems import Problem
from loadbalancer.config.service_spec import ServiceSpec, get_spec
from loadbalancer.errors import BackendError, LoadBalancerError
from loadbalancer.fleet.model.backend import FullBackend
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.replica_set import PoolPhase, ReplicaSet
from loadbalancer.fleet.replica_count import check_capacity, compute_unlimited_count
from loadbalancer.fleet.rules.exit_reasons import NOT_STARTED_REASON, strip_log_tail
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.fleet.state.adoption import restore_process_types
from loadbalancer.migrations.formats import Migration
from loadbalancer.migrations.service_state import migrate_service_state
from loadbalancer.platform.deploy.new_volumes import recover_volumes
from loadbalancer.platform.deploy.preparation import VersionPreparation
from loadbalancer.platform.deploy.static_files import MISSING_STATIC_FILES_ERRORS
from loadbalancer.platform.deploy.switch import SettingsSwitch
from loadbalancer.platform.deploy.version_folder import find_written_files, format_files
from loadbalancer.platform.jobs.runner import JobRunner
from loadbalancer.platform.state import reconfiguration, recovery
from loadbalancer.platform.state.changes import ChangeStage
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.effective_config import EffectiveConfig
from loadbalancer.platform.state.reconfiguration import ServiceChangeRequest
from loadbalancer.platform.state.shared_replicas import restore_inherited_version
from loadbalancer.platform.state.surroundings import complete_labelled_version, describe_surroundings
from loadbalancer.platform.state.version_plan import plan_version
from loadbalancer.platform.state.version_settings import VersionSettings
from loadbalancer.util.clock_and_random import WallClock, to_datetime

_FIXABLE_BY_DEPLOY_CODES = (
    ErrorCode.CODE_NOT_UPLOADED,
    ErrorCode.FOLDER_NOT_FOUND,
    ErrorCode.PROCFILE_NOT_FOUND,
    ErrorCode.IMAGE_NOT_FOUND,
    ErrorCode.IMAGE_PULL_FAILED,
    ErrorCode.COMMAND_NOT_FOUND,
    ErrorCode.PRE_DEPLOY_FAILED,
    *MISSING_STATIC_FILES_ERRORS,
)
"""The errors of a first version that a later `deploy` can fix. Its image, program or directory is missing, or
its release command has failed, typically because the code or the secrets have not been uploaded yet.
"""


class ServiceStartup:
    """The steps of `Service.open` that precede the first replica. They may be repeated after a failure."""

    def __init__(
        self,
        backend: FullBackend,
        replica_set: ReplicaSet,
        switch: SettingsSwitch,
        jobs: JobRunner,
        make_preparation: Callable[[], VersionPreparation],
        wall_clock: WallClock,
    ) -> None:
        self._backend = backend
        self._replica_set = replica_set
        self._switch = switch
        self._jobs = jobs
        self._make_preparation = make_preparation
        self._wall_clock = wall_clock

        self._was_waiting = False
        """Whether the service was waiting for its first `deploy`. A restart does not end that wait."""
        self._recovery = ""
        self.instances: Sequence[Instance] | None = None
        """The instances that the previous load balancer process left behind, or None until the backend is
        open.
        """
        self._problem: str = NOT_STARTED_REASON
        self._explained_deployment = 0
        """The ID of the last deployment whose failure `_problem` supersedes."""

    def record_failure(self, error: LoadBalancerError) -> None:
        """Record why the service could not open."""
        self._problem = strip_log_tail(str(error))

    def record_missing_version(self, failure: LoadBalancerError, desired: DesiredService) -> None:
        """Record why the service waits for its first version."""
        self._problem = Reason(Reason.from_source(failure).summary, ReasonCode.AWAITING_DEPLOYMENT)
        self._explained_deployment = desired.latest.id if desired.latest else 0

    def describe_problem(self, desired: DesiredService) -> str:
        """Return why the service has not opened, or has no version yet."""
        latest = desired.latest
        change = desired.change
        if (
            change is not None
            and change.reason
            and change.deployment is None
            and self._problem is NOT_STARTED_REASON
        ):
            return Reason(Reason.from_source(change.reason).summary, ReasonCode.AWAITING_DEPLOYMENT)

        if self._replica_set.phase is PoolPhase.OPENING or latest is None:
            return self._problem
        if latest is desired.in_progress and not latest.has_failed:
            return NOT_STARTED_REASON
        if latest.id <= self._explained_deployment or not latest.has_failed:
            return self._problem

        failure = Reason.from_source(latest.reason or "")
        return failure.wrap("its first deployment has failed: ", code=ReasonCode.AWAITING_DEPLOYMENT)

    async def load_state(
        self,
        serving: Collection[str],
        new_config: EffectiveConfig,
        request: ServiceChangeRequest,
        *,
        fresh: bool,
    ) -> DesiredService | None:
        """Return the saved state merged with the instances found, or None if there is nothing to resume."""
        found = await self._find_instances()
        config = self._switch.effective
        now = to_datetime(self._wall_clock())
        self._was_waiting = False
        if fresh:
            return None

        migrate = self._prepare_migration(request, found, serving)
        stored = await DesiredService.load(self._backend.storage, migrate)
        if stored is None:
            if not found:
                return None
            stored = DesiredService.from_document({}, migrate)  # This rebuilds it from the instances.

        self._recovery = stored.recovery
        if not stored.is_inferred and _has_nothing_to_resume(stored, new_config, found):
            # A worker or a job may have written data, although no version has served.
            written = await find_written_files(self._backend, new_config, get_spec(stored.current_version))
            if not written.undeclared:
                self._was_waiting = not stored.current
                return None

        specs = {version.number: version.spec for version in stored.versions}
        for instance in found:
            instance.complete_version(restore_inherited_version(instance, stored))
            instance.complete_version(restore_process_types(instance, stored))
            source = specs.get(instance.version.number) or stored.applied or config.spec
            instance.complete_version(complete_labelled_version(instance.version, source))

        desired = recovery.adopt_instances(stored, found, serving, now)
        if compute_unlimited_count(desired, config.pool) > config.pool.capacity:
            check_capacity(compute_unlimited_count(desired, new_config.pool), new_config.pool)
        return desired

    async def find_retry_problem(
        self, desired: DesiredService, config: EffectiveConfig, request: ServiceChangeRequest
    ) -> Problem | None:
        """Return why a start must not retry a failed change: data was written that its new folder would lack.

        The plan of the change may have seen no such data, and nobody can be asked now.
        """
        change = reconfiguration.find_change(desired, request)
        if change is None or change.stage is not ChangeStage.FAILED:
            return None

        running, plan = get_spec(desired.current_version), reconfiguration.plan_deployment(desired, request)
        if plan is None or plan.version.spec.files == running.files:
            return None

        left = (await find_written_files(self._backend, config, running)).undeclared
        if not left:
            return None
        return Problem(
            f"it has failed before, and a retry would now leave the data in {format_files(left)} behind",
            "add that to persist or disposable, and apply the edit again",
        )

    async def load_history(self) -> DesiredService | None:
        """Return the saved state of a pool that has no instances left, or None if there is none."""
        migrate = self._prepare_migration(reconfiguration.request_options(self._switch.effective))
        return await DesiredService.load(self._backend.storage, migrate)

    def _prepare_migration(
        self, request: ServiceChangeRequest, found: Sequence[Instance] = (), serving: Collection[str] = ()
    ) -> Migration:
        config = self._switch.effective
        active = reconfiguration.request_options(config)
        now = to_datetime(self._wall_clock())
        surroundings = describe_surroundings(active, request, config.pool.size, now, found, serving)
        return partial(migrate_service_state, surroundings=surroundings)

    async def create_state(
        self, config: EffectiveConfig, request: ServiceChangeRequest, *, may_wait: bool
    ) -> tuple[DesiredService, BackendError | None]:
        """Prepare the first version, remove existing instances, and return (the new state, None).

        If the service may wait for a `deploy` that would fix a failure, return (a state without a version,
        the error) instead of raising that error.
        """
        check_capacity(config.pool.size, config.pool)
        desired = DesiredService(recovery=self._recovery, has_run_application=config.has_pre_deploy_command)
        failure = None
        now = to_datetime(self._wall_clock())

        # `Service.configure` deploys such a version.
        if request.deploys_first_version:
            await self.remove_instances()
            return desired, None

        plan = plan_version(desired, request.to_version_request())
        version = plan.version.model_copy(update={"created_at": now})
        self._switch.use(config)
        try:
            version = await self._make_preparation().run(version, desired, config)
            desired = desired.copy_with([version], current=version.number, config=request.config)
            desired = desired.with_settings(version.number, VersionSettings(effective=plan.settings))
        except BackendError as error:
            failure = explain_missing_version(
                error, config.spec, self._replica_set.name, is_project=bool(config.project)
            )
            if failure is None or not (may_wait or self._was_waiting):
                raise
        await self.remove_instances()
        if failure is not None:
            return reconfiguration.record_refusal(desired, request, str(failure), now), failure
        return reconfiguration.record_without_deployment(desired, request, now), None

    async def _find_instances(self) -> Sequence[Instance]:
        """Open the backend, and return the instances that the previous load balancer process left behind."""
        if self.instances is None:
            await self._backend.open()
            try:
                await recover_volumes(self._backend)
                self.instances = await self._backend.find_instances()
            except BackendError:
                await self._backend.close()
                raise
            for job in self._backend.find_jobs():
                self._jobs.adopt(job)
        return self.instances

    async def remove_instances(self) -> None:
        """Stop the instances and jobs that the previous load balancer process left behind."""
        grace = self._replica_set.options.timing.stop
        instances = await self._find_instances()
        for job in self._jobs.adopted:
            job.cancel()
        await asyncio.gather(
            *(self._backend.stop(instance, instance.get_stop_timeout(grace)) for instance in instances),
            *(job.wait() for job in self._jobs.adopted),
        )
        self.instances = ()


def explain_missing_version(
    error: LoadBalancerError, spec: ServiceSpec, service: str, *, is_project: bool = False
) -> BackendError | None:
    """Return an error that says how to supply the first version of a service, or None if no `deploy` can fix
    `error`.
    """
    if error.code not in _FIXABLE_BY_DEPLOY_CODES:
        return None
    if spec.container_template is not None:  # A Compose project uploads nothing.
        reason = Reason.from_source(error).wrap("waiting for its first version (", ")")
        return BackendError(reason, code=error.code)

    # The reason is stored as text, so no client can add its options to a command in it. For a project, it
    # spells no command line, which would act on production if the service belongs to a destination.
    key = "build" if spec.image else "folder"
    if spec.code:
        advice = "run `up` again"
    elif is_project:
        advice = f"set {key} in its table, and run `up` again"
    else:
        advice = Message("run: ", Command("deploy", [f"--{key}", "FOLDER"], service))
        if service:
            advice += f"; or set {key} in its table, and run `up`"

    reason = Reason.from_source(error).wrap("waiting for its first version (", f"); to upload one, {advice}")
    return BackendError(reason, code=error.code)


def _has_nothing_to_resume(
    stored: DesiredService, config: EffectiveConfig, found: Sequence[Instance]
) -> bool:
    """Return whether the saved state can be discarded because none of its versions has ever served.

    The service then starts over with a first version built from the current, possibly corrected, options and
    files.
    """
    if stored.served or stored.running:
        return False

    # Starting over would deploy a first version that a user has aborted, or repeat a failed `up` unattended.
    if not stored.current:
        stage = stored.change.stage if stored.change else None
        return stage is not ChangeStage.ABORTED and not (stage is ChangeStage.FAILED and config.project)

    spec = config.spec
    is_changed = bool(spec.folder) or stored.applied != spec
    return is_changed and not stored.deployments and all(instance.exited.done() for instance in found)
