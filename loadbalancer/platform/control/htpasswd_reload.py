"""Reloads htpasswd files at startup and on SIGHUP, including the files of services that were configured with
`apply`.
"""

from contextlib import suppress
from pathlib import Path

from loadbalancer.config.services import FileSource
from loadbalancer.config.values.htpasswd import LOCKED_ENTRY, parse_htpasswd
from loadbalancer.config.values.text_file import NotTextError, decode_text
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.state.service_list import DesiredServiceList, LoadedConfig
from loadbalancer.platform.status.problems import ServiceConfigProblem
from loadbalancer.util.time_slicing import yield_if_needed


async def reload_users(
    desired: DesiredServiceList, just_read: LoadedConfig | None
) -> tuple[DesiredServiceList, list[str]]:
    """Reread the htpasswd files of each service and its routes. Return the desired state with the updated
    users, and a message for each file that has errors. Users stay only if their file cannot be read at all.

    Args:
        just_read: A configuration that has just been loaded, or None. Its htpasswd files are skipped, because
            `desired` already has their contents. They may also be files on a standby's machine.
    """
    loaded = just_read.services if just_read else ()
    current = {(entry.name, source) for entry in loaded for source in entry.request_settings.users_files}

    services = []
    errors: list[str] = []
    for entry in desired.wanted:
        settings = entry.request_settings
        for source in settings.users_files:
            if (entry.name, source) in current:
                continue

            await yield_if_needed()
            try:
                users, problems = _read_valid_users(source)
            except OSError as error:
                reason = f"cannot read {source.paths[0]}: {error.strerror}; the previous users stay active"
                errors.append(ServiceConfigProblem.of(entry.name, f"basic-auth-file: {reason}"))
            else:
                if problems:
                    reason = f"{problems[0]}; only users with a valid, unambiguous entry have access"
                    errors.append(ServiceConfigProblem.of(entry.name, f"basic-auth-file: {reason}"))
                settings = settings.with_users_of(source, users)
        services.append(entry.with_options(settings.options))

    return desired.model_copy(update={"wanted": tuple(services)}), errors


async def reload_stored_users(service: Service) -> None:
    """Reread the htpasswd files of a service's versions. `reload_users` reports the errors in them."""
    stored = service.desired.settings.values()
    for source in {source for settings in stored for source in settings.effective.users_files}:
        await yield_if_needed()
        with suppress(OSError):
            await service.replace_users(source, _read_valid_users(source)[0])


def _read_valid_users(source: FileSource) -> tuple[list[str], list[str]]:
    """Read an htpasswd file, and return the valid user entries and a list of error messages.

    Invalid lines are skipped, so a user who was deleted from the file loses access even if the file has
    errors. A user with conflicting lines also loses access, because either line may hold a revoked password.
    For that reason, a file that is not text has no valid entry.
    Users defined in the configuration itself take precedence over those in the file.

    Raises:
        OSError: The file cannot be read.
    """
    path = source.paths[0]
    data = Path(path).read_bytes()
    try:
        lines, errors = parse_htpasswd(decode_text(data), path)
    except NotTextError as error:
        lines, errors = [], [f"{path}: {error}; until then, none of its entries is valid"]

    inline = {line.partition(":")[0]: line for line in source.inline}
    by_name: dict[str, set[str]] = {}
    for line in lines:
        name = line.partition(":")[0]
        if name in by_name or name in inline:
            errors.append(f"{path} has a duplicate entry for the user {name}")
        by_name.setdefault(name, set()).add(line)

    valid = [entries.pop() for name, entries in by_name.items() if len(entries) == 1 and name not in inline]
    return [*source.inline, *valid] or [LOCKED_ENTRY], errors
