"""Prepares a new version for its rollout: resolves its code, runs its commands and stores its static files.

Every version takes this path: a service's first one, and those from `deploy` or a configuration change.

The typical command is a database migration. Replicas that migrate concurrently interfere with each other, and
a version whose migration fails must not replace a working one. No replica changes until all commands succeed.
If the load balancer is killed in the meantime, the command gets SIGTERM and its grace period, and the next
load balancer keeps the existing replicas.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import nullcontext
from typing import NamedTuple

import structlog

from loadbalancer.api.deployments import PreDeployState
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.problems import Problem, Remedy
from loadbalancer.config.image_record import ImageRecord
from loadbalancer.config.procfile import describe_postdeploy, lacks_web_line
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion, get_spec
from loadbalancer.config.services import is_sample
from loadbalancer.config.static_data import UPLOADS_ADVICE, is_persistent
from loadbalancer.config.values.shell import add_shell
from loadbalancer.config.values.types import parse_weights
from loadbalancer.errors import BackendError, BadRequestError
from loadbalancer.fleet.model.backend import FullBackend, resolve_version
from loadbalancer.fleet.model.container_data import RestartGuard
from loadbalancer.fleet.model.dependencies import ListDependencies, wait_for_dependencies
from loadbalancer.fleet.model.external import describe_moved_weights
from loadbalancer.platform.deploy.detached_data import DetachedData, find_detached_data
from loadbalancer.platform.deploy.entry_point import (
    advise_on_timeout,
    describe_implied_shell,
    describe_new_commands,
    has_new_commands,
    list_implied_shells,
)
from loadbalancer.platform.deploy.job_data import reject_job_data
from loadbalancer.platform.deploy.new_hosts import NewHostCheck
from loadbalancer.platform.deploy.new_volumes import inherit_seeded_volumes, seed_volumes
from loadbalancer.platform.deploy.static_files import StaticFilePublisher
from loadbalancer.platform.deploy.version_folder import (
    describe_build,
    reject_new_data,
    renew_folder,
    take_over_data,
)
from loadbalancer.platform.jobs.runner import Job, JobKind, JobRequest, JobRunner, JobStatus
from loadbalancer.platform.state import config_merge
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.effective_config import EffectiveConfig
from loadbalancer.platform.state.shared_replicas import inherit_replicas
from loadbalancer.platform.state.single_writers import START_FIRST_ADVICE, describe_added_writers
from loadbalancer.util.waiting import wait_for_first

MAX_OUTPUT_LINES = 200
"""The number of trailing output lines in the state of a deployment."""

BEFORE_SKIPPED_NOTE = (
    "`before` is set but does not run, because it is for a service's first version; to run a command for "
    "each version, set release-command, or build-command for each folder"
)

log = structlog.get_logger(__name__)


def plan_commands(
    config: EffectiveConfig,
    version: ServiceVersion,
    before: str,
    built_folders: Collection[str] = (),
    timeout: float | None = None,
) -> list[JobRequest]:
    """Return the commands to run in a new, resolved version, in order.

    Args:
        before: The `--before` command, or an empty string if none applies to this version.
        built_folders: The folders whose build has succeeded.
        timeout: The timeout of each command in seconds, or None to use `--before-timeout`.
    """
    if version.spec.upstream:  # After a rollback, the options may describe other servers than the version.
        return []
    is_new_folder = bool(version.spec.files) and version.spec.files not in built_folders
    commands = {
        JobKind.BUILD: config.operation.build_command if is_new_folder else "",
        JobKind.BEFORE: before,
        JobKind.RELEASE: config.operation.release_command or version.spec.release_command,
    }
    return [
        JobRequest(kind, command, timeout or config.pool.timing.before, disposable=config.data.disposable)
        for kind, command in commands.items()
        if command
    ]


class _CarriedOver(NamedTuple):
    """A new version that has got the data of the running one.

    Args:
        has_fresh_folder: Whether it runs in a new copy of `--folder`.
        rebuild_note: Why its build is not repeated although its variables have changed, or an empty string.
    """

    version: ServiceVersion
    has_fresh_folder: bool
    rebuild_note: str


class VersionPreparation:
    """The preparation of one version.

    Args:
        check_hostnames: Raises `BackendError` if a new version's hostnames belong to another service.
    """

    def __init__(
        self,
        backend: FullBackend,
        job_runner: JobRunner,
        static_files: StaticFilePublisher,
        check_hostnames: Callable[[ServiceSpec], None],
        list_dependencies: ListDependencies = list,
        new_hosts: NewHostCheck | None = None,
        restart_guard: RestartGuard = nullcontext,
    ) -> None:
        self._restart_guard = restart_guard
        self._new_hosts = new_hosts or NewHostCheck()
        self._list_dependencies = list_dependencies
        self._backend = backend
        self._job_runner = job_runner
        self._static_files = static_files
        self._check_hostnames = check_hostnames
        self._command_state = ""
        self.deployment_id = 0
        """The ID of the deployment, once it is recorded."""
        self.resolved: ServiceVersion | None = None
        """The version, once its code can no longer change."""
        self.note: str | None = None
        self.jobs: list[Job] = []
        """The commands that have started."""
        self.responded: asyncio.Future[None] = asyncio.Future()
        """Resolved when the request that started the deployment may get its response, even though the
        preparation is still running.
        """
        self.cancelled: asyncio.Future[None] = asyncio.Future()

    def respond(self) -> None:
        if not self.responded.done():
            self.responded.set_result(None)

    def describe_commands(self) -> PreDeployState | None:
        """Return the status of the commands and the tail of their output, or None if there are none."""
        output = [line for job in self.jobs for line in job.output.read(job.output.count - MAX_OUTPUT_LINES)]
        return (
            PreDeployState(state=self._command_state, output=output[-MAX_OUTPUT_LINES:])
            if self._command_state
            else None
        )

    async def run(
        self,
        new: ServiceVersion,
        desired: DesiredService,
        config: EffectiveConfig,
        before: str | None = None,
        timeout: float | None = None,
    ) -> ServiceVersion:
        """Prepare the version `new`, and return it resolved. Return early if the preparation is cancelled.

        Args:
            before: The pre-deploy command that the user requested, if any.
            timeout: As in `plan_commands`.

        Raises:
            BackendError: The code or the static files are missing, or a command has not succeeded.
        """
        base = desired.expected_version
        carried = await self._carry_over_data(new, desired, config)
        before = self._choose_before_command(carried, base, config, before)

        await wait_for_first(self.cancelled, work=self._resolve(carried.version, base))
        new = self.resolved or carried.version
        _reject_lost_web_line(new, desired)
        _reject_added_writer_line(new, desired, config)
        await self._reject_shell_as_arguments(new.spec, config, before)
        await self._obtain_certificates(new, desired)

        # A version that keeps the running replicas has nothing to build and nothing to migrate.
        if base is not None and self.resolved is not None and not self.cancelled.done():
            new = _inherit_from_base(new, base, desired)
            if new.replicas_of is not None:
                self.note = None
                await self._warn_about_entry_point(new.spec, base.spec)
                return self._static_files.share_files(new, base)

        if new.spec.image:  # No command changes an image, so a mistake need not cost a migration.
            await self._store_static_files(new)
        if self.cancelled.done():
            return new

        self._warn_about_skipped_commands(new, carried.rebuild_note)
        self._warn_about_moved_weights(new, desired)
        await self._warn_about_entry_point(new.spec, get_spec(base))
        await self._seed_volumes(new)
        await self._run_build_and_release(new, desired, config, before, timeout)
        await self._store_static_files(new)
        return new

    async def find_detached_data(self, old: ServiceVersion | None, new: ServiceVersion) -> DetachedData:
        if self.cancelled.done():
            return DetachedData()
        return await find_detached_data(self._backend, old, new)

    async def _carry_over_data(
        self, new: ServiceVersion, desired: DesiredService, config: EffectiveConfig
    ) -> _CarriedOver:
        """Give a version the data of the running one, and a folder of its own if it must be built again."""
        base = desired.expected_version
        new = await inherit_seeded_volumes(self._backend, new, base)
        await take_over_data(self._backend, config, get_spec(desired.current_version), self._restart_guard)
        renewed, rebuild_note = await renew_folder(self._backend, config, new, base)

        is_fresh_copy = new.cause == "config" and new.spec.needs_folder_copy
        is_renewed = renewed is not new and bool(new.spec.folder)
        return _CarriedOver(renewed, is_fresh_copy or is_renewed, rebuild_note)

    def _choose_before_command(
        self,
        carried: _CarriedOver,
        base: ServiceVersion | None,
        config: EffectiveConfig,
        requested: str | None,
    ) -> str:
        """Return the `--before` command of this version, or an empty string. Note if it is skipped."""
        if requested:
            return add_shell(requested, may_be_arguments=bool(carried.version.spec.image))

        configured = config.operation.before
        if not configured:
            return ""

        # A first version or a fresh copy of `--folder` has no dependencies installed yet.
        if base is None or carried.has_fresh_folder:
            return configured

        self.note = BEFORE_SKIPPED_NOTE
        return ""

    def _warn_about_skipped_commands(self, version: ServiceVersion, rebuild_note: str) -> None:
        if self.note:
            log.warning("command skipped", code=LogCode.BEFORE_COMMAND_SKIPPED, reason=self.note)

        if hint := describe_postdeploy(version.spec):
            self._warn(hint)

        if rebuild_note:
            log.warning("command skipped", code=LogCode.CONFIG_WARNING, reason=rebuild_note)
            self._add_note(rebuild_note)

    async def _seed_volumes(self, version: ServiceVersion) -> None:
        if note := await seed_volumes(self._backend, version, self._restart_guard):
            self._add_note(note)

    async def _run_build_and_release(
        self,
        version: ServiceVersion,
        desired: DesiredService,
        config: EffectiveConfig,
        before: str,
        timeout: float | None,
    ) -> None:
        """Run those of the build, `--before` and release commands that the version needs."""
        base = desired.expected_version
        prepared = {desired.current, base.number if base else None, *desired.served}
        built = {known.spec.files for known in desired.versions if known.number in prepared}

        requests = plan_commands(config, version, before, built, timeout)
        if not requests:
            return
        _reject_persistent_static(version.spec, config.data.persist)

        self.respond()  # The caller polls for the commands' output.
        try:
            async with reject_new_data(
                self._backend, config, get_spec(desired.current_version), version.spec
            ):
                await self._run_commands(requests, version, config)
        finally:
            # What these commands have written is no data, because the folder has not served yet.
            if version.spec.files and version.spec.files not in built:
                await self._backend.folders().mark_built(version.spec.files)

    def _warn_about_moved_weights(self, new: ServiceVersion, desired: DesiredService) -> None:
        def get_weights(version: int | None) -> dict[str, int]:
            return parse_weights(desired.get_settings(version).options.weights)

        old = get_spec(desired.current_version)
        if note := describe_moved_weights(
            old, new.spec, get_weights(desired.current), get_weights(new.number)
        ):
            self._warn(note)

    async def _reject_shell_as_arguments(
        self, spec: ServiceSpec, config: EffectiveConfig, before: str
    ) -> None:
        job_commands = {"before": before, "release-command": config.operation.release_command or ""}
        for key, own_spec in list_implied_shells(spec, job_commands):
            if problem := describe_implied_shell(key, own_spec, await self._find_image(own_spec)):
                raise BadRequestError(problem, code=ErrorCode.INVALID_OPTION)

    async def _warn_about_entry_point(self, new: ServiceSpec, running: ServiceSpec) -> None:
        if not has_new_commands(new, running):
            return
        if note := describe_new_commands(new, running, await self._find_image(new)):
            self._warn(note)

    async def _find_image(self, spec: ServiceSpec) -> ImageRecord | None:
        """Look up an image for a message, which must not fail if the engine does."""
        try:
            return await self._backend.find_image(spec) if spec.image else None
        except BackendError:
            return None

    def _warn(self, note: str) -> None:
        """Report a problem of the configuration in the log, and in the deployment's note."""
        log.warning("configuration problem", code=LogCode.CONFIG_WARNING, reason=note)
        self._add_note(note)

    def _add_note(self, note: str) -> None:
        self.note = f"{self.note}; {note}" if self.note else note

    async def _resolve(self, new: ServiceVersion, base: ServiceVersion | None) -> None:
        kept = None
        if base is not None and (new.image, new.image_id) == (base.image, base.image_id):
            kept = base.image_record
        resolved = await resolve_version(self._backend, new, kept)
        self._check_hostnames(resolved.spec)
        self.resolved = resolved

    async def _obtain_certificates(self, new: ServiceVersion, desired: DesiredService) -> None:
        if desired.current_version is None or self.cancelled.done():
            return
        current = desired.get_settings(desired.current)
        hosts = self._new_hosts.list_missing(current, desired.get_settings(new.number))
        if not hosts:
            return

        note = self.note
        self.note = f"waiting for the certificate of {', '.join(hosts)}"
        self.respond()  # An order may take minutes, so the caller polls.
        try:
            await wait_for_first(self.cancelled, work=self._new_hosts.obtain(hosts))
        finally:
            self.note = note

    async def _store_static_files(self, version: ServiceVersion) -> None:
        if version.spec.static and not self.cancelled.done():
            await wait_for_first(self.cancelled, work=self._static_files.prepare(version))

    async def _run_commands(
        self, requests: Sequence[JobRequest], version: ServiceVersion, config: EffectiveConfig
    ) -> None:
        """Run the commands one after the other, once the service's dependencies are ready."""
        log.info("pre-deploy command started", code=LogCode.PRE_DEPLOY_STARTED, version=version.number)
        self._command_state, ending = "running", "failed"
        try:
            if self._list_dependencies():
                ready = wait_for_dependencies(
                    self._list_dependencies, version.spec.start_timeout, is_command=True
                )
                if not await wait_for_first(self.cancelled, work=ready):
                    return

            for request in requests:
                if request.kind is JobKind.BUILD:
                    await self._build(request, version, config)
                else:
                    await self._run_command(request, version, config)
                if self.cancelled.done():
                    return
            ending = "done"
        finally:
            self._command_state = ending

        log.info("pre-deploy command succeeded", code=LogCode.PRE_DEPLOY_SUCCEEDED, version=version.number)

    async def _build(self, request: JobRequest, version: ServiceVersion, config: EffectiveConfig) -> None:
        folders = self._backend.folders()
        folder = version.spec.files
        await folders.begin_build(folder, config.data.persist)

        await self._run_command(request, version, config)
        if self.cancelled.done():
            return

        for note in describe_build(await folders.finish_build(folder)):
            self._warn(note)

    async def _run_command(
        self, request: JobRequest, version: ServiceVersion, config: EffectiveConfig
    ) -> None:
        """Run one command. Raise `BackendError` if it has not succeeded, unless it was cancelled."""
        job = self._job_runner.start(request, version, config.pool.timing.stop)
        self.jobs.append(job)
        try:
            await wait_for_first(job.finished, self.cancelled)
        finally:
            job.interrupt()
            result = await job.wait()

        if self.cancelled.done():
            return
        if result.status is JobStatus.SUCCEEDED:
            reject_job_data(job, version.spec, config)
            return
        if result.error is not None:
            raise result.error

        option = job.instance.identity.command_option
        prefix = f"the {option} " if option.endswith("command") else f"the {option} command "
        if request.kind is JobKind.BUILD:  # An image, by contrast, is built on the client.
            prefix += "on the server "

        reason = result.reason.wrap(prefix)
        if result.status is JobStatus.TIMED_OUT:
            reason = reason.advise(*advise_on_timeout(version.spec, await self._find_image(version.spec)))
        raise BackendError(reason, code=ErrorCode.PRE_DEPLOY_FAILED)


def _reject_lost_web_line(new: ServiceVersion, desired: DesiredService) -> None:
    """Raise `BadRequestError` if the Procfile of a new version would end the site's web process.

    No plan can ask about that, because only the upload or the pull brings the Procfile.
    """
    running = get_spec(desired.expected_version)
    is_site = running.has_web and not is_sample(running) and (desired.served or desired.running)

    if is_site and new.number not in desired.served and lacks_web_line(new.spec):
        problem = Problem(
            "the Procfile has no web line, so the site would lose its web process",
            "to keep the site, add that line, or set `command`",
            Remedy("if the service needs no web process, set", "web = false"),
        )
        raise BadRequestError(problem, code=ErrorCode.WEB_PROCESS_AT_RISK)


def _reject_added_writer_line(new: ServiceVersion, desired: DesiredService, config: EffectiveConfig) -> None:
    """Raise `BadRequestError` if the Procfile adds a process type for which a table would need consent."""
    if new.number in desired.served:
        return

    running = get_spec(desired.expected_version)
    risks = describe_added_writers(running, new.spec, config.data.persist, config.stored.start_first)
    for process, _ in new.spec.procfile_commands:
        if process in risks:
            remedy = "otherwise, remove its line from the Procfile"
            raise BadRequestError(
                Problem(risks[process], START_FIRST_ADVICE, remedy), code=ErrorCode.SINGLE_WRITER
            )


def _reject_persistent_static(spec: ServiceSpec, persist: Sequence[str]) -> None:
    """Raise `BackendError` if the static files could not be stored after a command has run in the folder.

    A command turns each persistent path into a link, which `static` does not follow. Failing only then would
    leave the database migrated for a version that never serves.
    """
    for _, directory in spec.static:
        if spec.files and is_persistent(directory, persist):
            raise BackendError(
                f"--static: cannot serve '{directory}', because persist keeps it outside the version's "
                f"folder; {UPLOADS_ADVICE}",
                code=ErrorCode.STATIC_DIRECTORY_NOT_FOUND,
            )


def _inherit_from_base(new: ServiceVersion, base: ServiceVersion, desired: DesiredService) -> ServiceVersion:
    """Return `new` with the commit of `base` if it has the same code, and its replicas if they can stay."""
    has_new_settings = bool(desired.diff_settings(base.number, new.number))
    return inherit_replicas(config_merge.inherit_commit(new, base), base, has_new_settings=has_new_settings)
