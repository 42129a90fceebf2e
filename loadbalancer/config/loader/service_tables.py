"""Parses named services from `[service.NAME]` tables and `LB_SERVICE_NAME_OPTION` variables."""

import re
from collections import ChainMap
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from yarl import URL

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.admin_paths import is_admin_target
from loadbalancer.config.loader.option_origins import (
    DescribeOrigin,
    OptionSource,
    SettingsError,
    normalize_keys,
    suggest_name,
)
from loadbalancer.config.options.routes import ROUTE_FIELDS
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.raw_options import RawOptions
from loadbalancer.config.services import ServiceSettings
from loadbalancer.config.settings import (
    DOCUMENTED_NAMES,
    FILE_ONLY_OPTIONS,
    GLOBAL_OPTIONS,
    SERVICE_ENV_PREFIX,
    UPLOADED_OPTIONS,
    Settings,
    resolve_field,
)
from loadbalancer.config.values.lists import to_list

SERVICE_NAME_PATTERN = re.compile(r"[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?")
"""Matches a valid service name. The syntax is restricted, because the name becomes a prefix of container
names and metric names.
"""

HOST_PATTERN = re.compile(r"(\*\.)?([a-z0-9_-]{1,63}\.)*[a-z0-9_-]{1,63}|\[[0-9a-f:]+\]")
PATH_PATTERN = re.compile(r"/|(/[A-Za-z0-9._~!$&'()*+,=:@-]+)+/?")

SERVICE_FIELDS = ServiceOptions.model_fields.keys() - UPLOADED_OPTIONS
"""The field names of the per-service options."""


def collect_service_sources(
    table: Any, file: str, environ: Mapping[str, str]
) -> dict[str, list[OptionSource]]:
    """Return a mapping from service name to the service's option sources: its `LB_SERVICE_*` variables, then
    its table in the file.

    Services are in file order, followed by those that only variables define.

    Args:
        table: The `service` table of the configuration file.
        file: The file name, for error messages.
        environ: The load balancer's environment.

    Raises:
        SettingsError: A service name or an option name is invalid.
    """
    sources: dict[str, list[OptionSource]] = {}
    if not isinstance(table, dict) or not all(isinstance(value, dict) for value in table.values()):
        raise SettingsError(
            f"service in {file}: must be tables such as [service.api]", code=ErrorCode.INVALID_CONFIG_FILE
        )

    variables = _collect_service_variables(environ)
    for key in [*table, *(name for name in variables if name not in table)]:
        name = key.replace("_", "-")
        if name == DEFAULT_SERVICE:
            raise SettingsError(
                f"[service.{key}]: configure the service {DEFAULT_SERVICE} with top-level options instead",
                code=ErrorCode.INVALID_SERVICE_NAME,
            )
        if not SERVICE_NAME_PATTERN.fullmatch(name):
            raise SettingsError(
                f"[service.{key}]: a service name must be at most 32 lowercase letters, digits and hyphens",
                code=ErrorCode.INVALID_SERVICE_NAME,
            )
        if name in sources:
            raise SettingsError(
                f"[service.{key}]: the service {name} is defined twice", code=ErrorCode.DUPLICATE_SERVICE
            )

        location = f"[service.{key}] of {file}"
        in_file = normalize_keys(table.get(key, {}), location)
        check_option_names(in_file, location)
        sources[name] = [
            (partial(format_variable_name, name), variables.get(name, {})),
            (partial(describe_file_key, location), in_file),
        ]

    return sources


def strip_route_fields(provided: Mapping[str, Any], origin: DescribeOrigin) -> dict[str, Any]:
    """Validate the `host`, `path` and `strip_path` options of a service, and return the remaining options.

    Raises:
        SettingsError: One of the three options is invalid.
    """
    for field, pattern, example in (
        ("host", HOST_PATTERN, "example.com or *.example.com"),
        ("path", PATH_PATTERN, "/api"),
    ):
        values = to_list(provided.get(field, ()))
        if not values and provided.get(field) == "":
            values = [""]

        for value in values:
            is_valid = isinstance(value, str) and pattern.fullmatch(value.lower())
            if isinstance(value, str) and not is_valid and (hint := _suggest_route_form(field, value)):
                raise SettingsError(f"{origin(field)}: {value!r} {hint}")
            if not is_valid:
                raise SettingsError(f"{origin(field)}: {value!r} must be a {field} such as {example}")
            if field == "path" and is_admin_target(value.encode(), lb_prefix_only=True):
                raise SettingsError(
                    f"{origin(field)}: {value} is reserved for the admin API",
                    code=ErrorCode.RESERVED_PATH,
                )

    if str(provided.get("strip_path", False)).lower() not in ("true", "false"):
        raise SettingsError(f"{origin('strip_path')}: must be true or false")

    return {name: value for name, value in provided.items() if name not in ROUTE_FIELDS}


def _suggest_route_form(field: str, value: str) -> str:
    """Suggest the correct spelling of a route's path that contains `*`, or of a host that is not ASCII.
    Return an empty string for any other value.
    """
    if field == "path" and "*" in value:
        parent = value.partition("*")[0].rstrip("/.") or "/"
        return f"has a wildcard, which is not supported; use {parent}, which matches all paths below it"
    if field == "host" and not value.isascii():
        with suppress(ValueError):
            # yarl encodes as browsers do (UTS 46). The standard library maps ß to ss, a different host.
            bare = value.removeprefix("*.")
            encoded = f"{value.removesuffix(bare)}{URL.build(host=bare).raw_host}"
            return f"must be in the ASCII form that clients send: {encoded}"
    return ""


def build_service(name: str, settings: Settings, sources: list[OptionSource]) -> ServiceSettings:
    """Build a `ServiceSettings` from validated settings and the `host`, `path` and `strip_path` options in
    `sources`. Earlier sources take precedence.
    """
    given = RawOptions(ChainMap(*(values for _, values in sources)))
    hosts = tuple(host.lower() for host in given.host)
    paths = tuple(path.rstrip("/") or "/" for path in given.path)
    return ServiceSettings(name, settings, hosts, paths, given.strip_path)


def check_option_names(values: Mapping[str, Any], location: str) -> None:
    """Raise `SettingsError` for the first key that does not belong in the table of a service."""
    for name in values:
        option = name.replace("_", "-")
        if name in GLOBAL_OPTIONS and name not in ROUTE_FIELDS:
            raise SettingsError(
                f"{option} in {location}: is a global option; move it to the top level",
                code=ErrorCode.MISPLACED_OPTION,
            )

        if name == "build":
            raise SettingsError(
                Message(
                    f"build in {location}: only `", Command("up"), "` can build an image; use that command"
                ),
                code=ErrorCode.UNKNOWN_OPTION,
            )

        if name not in SERVICE_FIELDS and name not in ROUTE_FIELDS:
            suggestion = suggest_name(name, [*SERVICE_FIELDS, *ROUTE_FIELDS])
            raise SettingsError(
                f"{option} in {location}: unknown option{suggestion}", code=ErrorCode.UNKNOWN_OPTION
            )


def _collect_service_variables(environ: Mapping[str, str]) -> dict[str, dict[str, Any]]:
    """Parse the `LB_SERVICE_*` variables into a mapping from service name to options. For example,
    `LB_SERVICE_API_REPLICAS=2` gives `{"api": {"replicas": "2"}}`.
    """
    by_service: dict[str, dict[str, Any]] = {}
    for variable, text in environ.items():
        if not (variable.startswith(SERVICE_ENV_PREFIX) and text):
            continue

        name, option = _parse_variable_name(variable)
        values = by_service.setdefault(name, {})
        if option not in DOCUMENTED_NAMES or option not in values:  # The documented name takes precedence.
            values[resolve_field(option)] = text

    return by_service


def _parse_variable_name(variable: str) -> tuple[str, str]:
    """Split the name of an `LB_SERVICE_*` variable into a service name and the longest option that fits."""
    names = SERVICE_FIELDS - FILE_ONLY_OPTIONS
    options = sorted([*names, *ROUTE_FIELDS, *DOCUMENTED_NAMES.values()], key=len, reverse=True)
    rest = variable.removeprefix(SERVICE_ENV_PREFIX).lower()
    option = next((candidate for candidate in options if rest.endswith(f"_{candidate}")), None)
    if option is None:
        raise SettingsError(
            f"{variable}: unknown option; the form is {SERVICE_ENV_PREFIX}NAME_OPTION",
            code=ErrorCode.UNKNOWN_OPTION,
        )
    return rest.removesuffix(f"_{option}").replace("_", "-"), option


def describe_file_key(location: str, option: str) -> str:
    return f"{DOCUMENTED_NAMES.get(option, option).replace('_', '-')} in {location}"


def format_variable_name(name: str, option: str) -> str:
    return (
        f"{SERVICE_ENV_PREFIX}{name.replace('-', '_').upper()}_{DOCUMENTED_NAMES.get(option, option).upper()}"
    )
