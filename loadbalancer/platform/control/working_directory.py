"""Keeps a start in another directory from deploying that directory as a stored service.

A stored service has its paths as the user wrote them. Only options that name it again may give them a new
meaning. Otherwise `static = "."` would publish whatever directory the next `serve` runs in.
"""

import os
from contextlib import suppress

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.services import is_sample_or_variant
from loadbalancer.config.settings import Settings
from loadbalancer.errors import BackendError
from loadbalancer.platform.state.service_list import DesiredServiceList, LoadedConfig, ServiceEntry


def get_working_directory() -> str:
    """Return the working directory, as text that can be stored, or "" if it has been deleted."""
    with suppress(OSError):
        return os.fsencode(os.getcwd()).decode(errors="replace")
    return ""


def check_working_directory(
    stored: DesiredServiceList, merged: DesiredServiceList, loaded: LoadedConfig | None, *, is_refused: bool
) -> None:
    """Raise `BackendError` if a service that `loaded` does not name would get another directory's files.

    Args:
        merged: The services that would start.
        is_refused: Whether the start's own configuration has been refused.
    """
    # Releases before 2.0 have not stored their directory. Refused options suggest another project's.
    previous = stored.given.directory
    if previous == get_working_directory() or not (previous or is_refused):
        return

    named = {entry.name for entry in loaded.services if not entry.is_sample} if loaded else set()
    names = [entry.name for entry in merged.wanted if entry.name not in named and _uses_directory(entry)]
    if names:
        place = previous or "the directory in which it last ran"
        raise BackendError(
            f"the saved service {names[0]} takes its files from {place}, and must not get those of another "
            "directory; start it there with its earlier options, or pass --fleet NEW_NAME for a separate "
            "server",
            code=ErrorCode.CONFLICT,
        )


def _uses_directory(entry: ServiceEntry) -> bool:
    settings = Settings.select(entry.options)
    spec = settings.service_spec()
    if entry.project or is_sample_or_variant(spec):
        return False
    if settings.folder:
        return _is_relative(settings.folder)
    if settings.image != Settings.model_fields["image"].default:
        return False

    has_program = spec.command or spec.procfile or spec.processes or spec.cron
    return bool(has_program) or any(_is_relative(path) for _, path in spec.static)


def _is_relative(path: str) -> bool:
    return not os.path.isabs(os.path.expanduser(path))
