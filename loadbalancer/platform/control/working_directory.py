"""Keeps a start or a restore in another directory from deploying that directory as a stored service.

A stored service has its paths as the user wrote them. Only options that name it again may give them a new
meaning. Otherwise `static = "."` would publish whatever directory the next `serve` runs in.
"""

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.services import has_own_image, is_sample_or_variant, runs_only_sample_code
from loadbalancer.config.settings import Settings
from loadbalancer.errors import BackendError
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import (
    DesiredServiceList,
    LoadedConfig,
    ServiceEntry,
    index_by_name,
)


def get_working_directory() -> str:
    """Return the working directory, as text that can be stored, or "" if it has been deleted."""
    with suppress(OSError):
        return os.fsencode(os.getcwd()).decode(errors="replace")
    return ""


def record_working_directory(desired: DesiredServiceList) -> DesiredServiceList:
    """Return `desired` with this process's directory, as accepted options would have recorded it."""
    given = desired.given.model_copy(update={"directory": get_working_directory()})
    return desired.model_copy(update={"given": given})


async def check_working_directory(
    stored: DesiredServiceList,
    merged: DesiredServiceList,
    loaded: LoadedConfig | None,
    load_state: Callable[[str], Awaitable[DesiredService | None]],
    *,
    refused: LoadedConfig | None,
) -> None:
    """Raise `BackendError` if a service that `loaded` does not name would get another directory's files.

    Args:
        merged: The services that would start.
        refused: The start's own configuration, if it has been refused.
    """
    stored_directory = stored.given.directory
    if stored_directory == get_working_directory():
        return

    # A service that is being removed serves until its successor is ready.
    entries = index_by_name((*merged.services, *merged.wanted)).values()
    unnamed = [entry for entry in entries if not entry.project]
    if stored_directory:
        named = {entry.name for entry in loaded.services if not entry.is_sample} if loaded else set()
        unnamed = [entry for entry in unnamed if entry.name not in named]
    elif refused:
        # Releases before 2.0 have not stored their directory. Options for other code suggest another one.
        refused_code = [*map(_identify_code, refused.services)]
        unnamed = [entry for entry in unnamed if _identify_code(entry) not in refused_code]
    else:
        return

    names = [entry.name for entry in unnamed if _uses_directory(entry, await load_state(entry.name))]
    if not names:
        return

    problem = (
        f"the saved service {names[0]} takes its files from {stored_directory}, and must not get those of "
        "another directory; start the server there with its earlier options; if the service has moved, give "
        "its options again here, as with --config"
    )
    if not stored_directory:
        problem = (
            f"the new options are refused, and the saved service {names[0]} takes its files from a directory "
            "that the earlier release has not recorded; start it once in that directory with its earlier "
            "options, and then make the edit"
        )
    raise BackendError(f"{problem}; for a separate server, pass --fleet NEW_NAME", code=ErrorCode.CONFLICT)


def describe_restored_directory(name: str, spec: ServiceSpec) -> str | None:
    """Return what a restored service would use in place of the working directory of its old server."""
    if spec.image or not _runs_in_directory(spec):
        return None
    return (
        f"the files of {name} are not in the backup, so it would run or publish those in "
        f"{get_working_directory()}; if its files are elsewhere, start the server in their directory"
    )


def _identify_code(entry: ServiceEntry) -> tuple[object, ...]:
    settings = Settings.select(entry.options)
    return entry.name, settings.folder, settings.static, settings.command


def _uses_directory(entry: ServiceEntry, state: DesiredService | None) -> bool:
    settings = Settings.select(entry.options)
    if settings.folder:
        return _is_relative(settings.folder)

    # `deploy` may have replaced the program that the options name.
    if state is not None and state.current_version is not None:
        return _runs_in_directory(state.current_version.spec)
    return _runs_in_directory(settings.service_spec().model_copy(update={"image": settings.image}))


def _runs_in_directory(spec: ServiceSpec) -> bool:
    if spec.files or has_own_image(spec) or is_sample_or_variant(spec) or runs_only_sample_code(spec):
        return False

    has_program = spec.command or spec.procfile or spec.processes or spec.cron
    return bool(has_program) or any(_is_relative(path) for _, path in spec.static)


def _is_relative(path: str) -> bool:
    return not os.path.isabs(os.path.expanduser(path))
