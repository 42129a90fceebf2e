"""Tracks whether each option came from a flag, an environment variable or the configuration file, so that
error messages can say where to fix it.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from difflib import get_close_matches
from typing import Any

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.settings import DOCUMENTED_NAMES, resolve_field
from loadbalancer.config.values.lists import to_list
from loadbalancer.errors import BadRequestError

DescribeOrigin = Callable[[str], str]
"""A function that takes a `Settings` field name and returns where the option was set, such as "--port" or
"LB_PORT".
"""

OptionSource = tuple[DescribeOrigin, dict[str, Any]]
"""The options from one source, such as the command line, as a pair: the source's `DescribeOrigin` function,
and a mapping from field name to value.
"""


FOREIGN_NAMES = {
    **dict.fromkeys(("domain", "domains", "hostname", "server_name"), "host"),
    **dict.fromkeys(("ports", "expose", "app_port", "internal_port", "container_port"), "replica_port"),
    **dict.fromkeys(("healthcheck", "health_check", "healthcheck_path", "health_path"), "heartbeat_path"),
    **dict.fromkeys(("environment", "variables", "vars"), "env"),
    **dict.fromkeys(("cmd", "start", "start_command", "run"), "command"),
    **dict.fromkeys(("instances", "scale", "count"), "replicas"),
    **dict.fromkeys(("auth", "auth_basic", "password"), "basic_auth"),
    "secrets": "env_file",
    "release": "release_command",
}
"""The option for each key that users know from Compose, Kamal, Fly, Heroku or nginx."""


class SettingsError(BadRequestError):
    """An option is unknown or has an invalid value. The message is one line that names the option."""

    code = ErrorCode.INVALID_OPTION


def normalize_keys(table: Mapping[str, Any], location: str) -> dict[str, Any]:
    """Return a copy of a TOML table with its keys converted to `Settings` field names, such as
    `heartbeat_path` for `heartbeat-path`.

    Raises:
        SettingsError: The table has two spellings of the same key.
    """
    names = [resolve_field(key) for key in table]
    if duplicates := [name for name, count in Counter(names).items() if count > 1]:
        spellings = " and ".join(key for key in table if resolve_field(key) == duplicates[0])
        raise SettingsError(
            f"--config: {location} has {spellings}, which are the same option; remove one of them",
            code=ErrorCode.DUPLICATE_OPTION,
        )
    return dict(zip(names, table.values(), strict=True))


def find_overridden(sources: Sequence[OptionSource]) -> dict[str, tuple[str, Any]]:
    """Return the options of the last source, the file, that lose to another value of an earlier source.
    The result maps the flag or the variable that wins to the field name and the value in the file.
    """
    *earlier, (_, file) = sources
    overridden = {}
    for name, value in file.items():
        describe, values = next((source for source in earlier if name in source[1]), (None, {}))
        if describe is not None and _to_words(values[name]) != _to_words(value):
            overridden[describe(name)] = name, value
    return overridden


def _to_words(value: Any) -> list[str]:
    """Return a value as a flag or a variable would spell it."""
    if isinstance(value, dict):
        return [f"{name}={entry}" for name, entry in value.items()]
    return [str(entry).lower() if isinstance(entry, bool) else str(entry) for entry in to_list(value)]


def suggest_name(name: str, known: Iterable[str]) -> str:
    """Return a "did you mean" suffix for an unknown option name, or "" if no name is similar."""
    known = [*known]
    if FOREIGN_NAMES.get(name) in known:
        name = FOREIGN_NAMES[name]
    names = [DOCUMENTED_NAMES.get(field, field) for field in known]
    singular = name.removesuffix("s")  # Fuzzy matching finds `hosts` as close to `hsts` as to `host`.
    matches = [singular] if singular in names else get_close_matches(name, names, n=1)
    return f"; did you mean {matches[0].replace('_', '-')}?" if matches else ""
