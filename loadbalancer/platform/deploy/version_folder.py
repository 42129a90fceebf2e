"""The steps of a deployment that concern the folder of process replicas: its data and its build."""

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import PurePath

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.problems import Problem
from loadbalancer.artifacts.folders.build_isolation import BuildReport
from loadbalancer.artifacts.folders.data_comparison import DataRules, FolderData
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.config.values.data_paths import FormerName, PersistentPath, is_covered
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.backend import FullBackend
from loadbalancer.fleet.model.container_data import RestartGuard
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.effective_config import EffectiveConfig

MAX_LISTED_FILES = 3


async def take_over_data(
    backend: FullBackend, config: EffectiveConfig, current: ServiceSpec, guard: RestartGuard
) -> list[PurePath]:
    """Make the files at the paths of `persist` the service's data, before a new version can use them.
    Return the paths for which the replicas have been restarted.
    """
    paths: list[PurePath] = []
    if config.data.persist and current.files:
        folders = backend.folders()
        if paths := await folders.list_unattached(config.data.persist, current.files):
            async with guard() as frozen:
                if frozen is not None:
                    await frozen.stop()
                await folders.attach(paths, current.files)

    await backend.persist(config.data.persist, current)

    former = FormerName.parse(config.data.renamed_from or "").service
    if former and config.data.persist:
        await backend.folders().inherit(former, config.data.persist, current.files)
    return paths


def keep_attached(
    entries: Sequence[str], paths: Sequence[PurePath], desired: DesiredService
) -> DesiredService:
    """Put the `entries` of `persist` for attached paths into effect, so that they outlast a failed change."""
    if desired.config is None:
        return desired

    before = desired.config.data.persist
    persist = [text for text in before if not is_covered(PersistentPath.parse(text).path, paths)]
    persist += [text for text in entries if PersistentPath.parse(text).path in paths]

    config = desired.config.with_persistent_paths(persist)
    return desired.model_copy(update={"config": config})


def make_data_rules(persist: Sequence[str], disposable: Sequence[str], running: ServiceSpec) -> DataRules:
    return DataRules(persist, disposable, [directory for _, directory in running.static])


async def find_written_files(backend: FullBackend, config: EffectiveConfig, spec: ServiceSpec) -> FolderData:
    """Return what a new folder would lack of the one that `spec` has, if any."""
    if not spec.files:
        return FolderData()

    rules = make_data_rules(config.data.persist, config.data.disposable, spec)
    return await backend.folders().compare_data(spec.files, "", rules)


@asynccontextmanager
async def reject_new_data(
    backend: FullBackend, config: EffectiveConfig, running: ServiceSpec, new: ServiceSpec
) -> AsyncIterator[None]:
    """Raise `BackendError` if the running folder gets its first data during the block, which may be a long
    build. The plan has asked about any earlier data, and that consent covers later writes too.
    """
    is_watched = (
        running.files != new.files and not (await find_written_files(backend, config, running)).written
    )
    yield

    if is_watched and (written := (await find_written_files(backend, config, running)).written):
        problem = Problem(
            f"the running version has just written data that the new one lacks: {format_files(written)}",
            "add that to persist or disposable, and deploy again",
        )
        raise BackendError(problem, code=ErrorCode.PRE_DEPLOY_FAILED)


def needs_rebuild(running: ServiceSpec, new: ServiceSpec, build_command: str) -> bool:
    """Return whether the same code must be built again, because a build may read any variable."""
    return bool(build_command and running.files) and dict(running.env) != dict(new.env)


async def renew_folder(
    backend: FullBackend, config: EffectiveConfig, new: ServiceVersion, base: ServiceVersion | None
) -> tuple[ServiceVersion, str]:
    """Give a version a folder of its own if that of `base` was built with other variables.

    The build cannot be repeated in the same folder, because `base` serves from there, and a rollback needs
    its result.

    Returns:
        The version, and a note for the user or an empty string.
    """
    if base is None or new.spec.files != base.spec.files:
        return new, ""
    if not needs_rebuild(base.spec, new.spec, config.operation.build_command or ""):
        return new, ""

    # The plan of `up` has asked about the files that the new folder lacks. No other command asks, so its
    # version stays with the data.
    has_asked = config.project and new.cause == "config"
    if not has_asked and (left := (await find_written_files(backend, config, base.spec)).undeclared):
        return new, (
            "build-command has not run with the changed variables, because a new folder would lack "
            f"{format_files(left)}; add that to persist or disposable, and deploy the code again"
        )

    spec = new.spec.model_copy(update={"files": await backend.folders().renew(base.spec.files)})
    commit = new if new.commit else base
    update = {"spec": spec, "commit": commit.commit, "commit_subject": commit.commit_subject}
    return new.model_copy(update=update), ""


def describe_build(report: BuildReport) -> Iterator[str]:
    """Yield the notes about what a build has done at the persistent paths."""
    if report.databases:
        yield (
            f"build-command has opened the persistent database {format_files(report.databases)}; if it "
            "migrates the database, move that step to release-command, which runs after the build"
        )

    if report.uncopied:
        yield (
            f"build-command has looked into {format_files(report.uncopied)}, but got none of the data, which "
            "is too large to copy for a build; if it needs the data, move that step to release-command"
        )

    if report.hidden:
        yield (
            f"build-command has written {format_files(report.hidden)}, which the persistent data hides; to "
            "change the data, use release-command"
        )


def format_files(paths: Sequence[PurePath | str]) -> str:
    listed = ", ".join(str(path).encode(errors="replace").decode() for path in paths[:MAX_LISTED_FILES])
    if len(paths) > MAX_LISTED_FILES:
        return f"{listed} and {len(paths) - MAX_LISTED_FILES} more"
    return listed
