"""Finds the `LB_` variables that seem to set an option, but do not. No message quotes a value."""

from collections.abc import Iterable, Iterator, Mapping
from difflib import get_close_matches

from loadbalancer.api.defaults import DEFAULT_SERVICE, ENV_PREFIX
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.access_controls import RESTRICTING_OPTIONS
from loadbalancer.config.loader.option_origins import FOREIGN_NAMES
from loadbalancer.config.loader.service_tables import format_variable_name
from loadbalancer.config.loader.value_notices import ALL_KEYS
from loadbalancer.config.services import ConfigWarning, ServiceSettings
from loadbalancer.config.settings import (
    DOCUMENTED_NAMES,
    FLAG_OPTIONS,
    PATH_OPTIONS,
    UPLOADED_OPTIONS,
    resolve_field,
    strip_option_variables,
    to_env_name,
)

_READ_ELSEWHERE = frozenset(
    {
        "LB_CONFIG",
        "LB_URL",
        "LB_DOCKER_SOCKET",
        "LB_OWN_IMAGE",
        "LB_PUBLISH",
        "LB_PUBLISH_MODE",
        "LB_COMMIT",
        "LB_REPOSITORY",
    }
)
"""The variables that set no option, but that the commands or the repository's Compose files read."""

_ACCESS_WORDS = {
    "token": "admin_token",
    **dict.fromkeys(("auth", "basicauth", "htpasswd", "password"), "basic_auth"),
    **dict.fromkeys(("allowlist", "whitelist", "ipallowlist", "ipwhitelist", "deny"), "allow"),
}


def check_unknown_variables(environ: Mapping[str, str], notices: list[str]) -> Iterator[ConfigWarning]:
    """Find the variables that nothing reads, and that resemble an option. Yield those that resemble an access
    control, and add the others to `notices`.
    """
    for variable, value in strip_option_variables(environ).items():
        if not (value and variable.upper().startswith(ENV_PREFIX)) or variable in _READ_ELSEWHERE:
            continue

        name = _find_meant_option(variable[len(ENV_PREFIX) :].lower())
        if name is None:
            continue

        if name in FLAG_OPTIONS:
            remedy = f"rename it to {to_env_name(name)}"
        else:
            remedy = f"set {name.replace('_', '-')} in the configuration file"

        notice = f"{variable}: is not read, and has no effect; {remedy}"
        if name in RESTRICTING_OPTIONS:
            literal = "if it is a variable of your application, move it to the service's env-file"
            yield ConfigWarning(f"{notice}; {literal}", is_unprotected=True)
        else:
            notices.append(notice)


def _find_meant_option(name: str) -> str | None:
    keys = [DOCUMENTED_NAMES.get(key, key) for key in ALL_KEYS - UPLOADED_OPTIONS]
    stem = name.removesuffix("_file")
    candidates = [
        *(key for key in keys if key in (FOREIGN_NAMES.get(name), stem, name.removesuffix("s"))),
        *get_close_matches(name, keys, cutoff=0.8),
        # A missing access control matters most, so a slight resemblance is enough.
        *(
            key
            for key in (*RESTRICTING_OPTIONS, "admin_token")
            if name.replace("_", "").startswith(key.replace("_", ""))
        ),
        *(_ACCESS_WORDS[word] for word in name.split("_") if word in _ACCESS_WORDS),
    ]
    return resolve_field(candidates[0]) if candidates else None


def check_empty_variables(
    environ: Mapping[str, str], services: Iterable[ServiceSettings]
) -> Iterator[ConfigWarning]:
    """Yield an error for each empty variable of an access control that has no other value."""
    for service in services:
        for name in RESTRICTING_OPTIONS:
            is_default = service.name == DEFAULT_SERVICE
            variable = to_env_name(name) if is_default else format_variable_name(service.name, name)
            control = PATH_OPTIONS[name].read_into if name in PATH_OPTIONS else name

            if environ.get(variable) == "" and not getattr(service.settings, control):
                yield ConfigWarning(
                    f"{variable}: is empty and would not restrict access; give it a value, or unset it",
                    is_unprotected=True,
                    code=ErrorCode.EMPTY_ACCESS_CONTROL,
                    service="" if is_default else service.name,
                )
