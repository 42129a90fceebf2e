"""Validates the `[process.NAME]` tables of a service, and decides whether the service has a web process."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.loader.memory_checks import check_memory_restart
from loadbalancer.config.loader.named_tables import DescribeError, TableLocation, iter_tables, validate_table
from loadbalancer.config.loader.option_origins import (
    DescribeOrigin,
    OptionSource,
    SettingsError,
    normalize_keys,
)
from loadbalancer.config.loader.tolerated_errors import check_env_file
from loadbalancer.config.options.process import ProcessOptions
from loadbalancer.config.options.routes import ROUTE_FIELDS
from loadbalancer.config.procfile import MAX_TYPE_NAME_LENGTH, PROCESS_NAME_PATTERN
from loadbalancer.config.service_spec import MAX_WORKER_PREFIX_LENGTH, WEB, format_worker_prefix
from loadbalancer.config.services import ConfigWarning, ServiceSettings
from loadbalancer.config.settings import Settings
from loadbalancer.config.values.traits import NeedsBackend, NeedsOption, collect_traits

MAX_PROCESS_TYPES = 20

_BACKEND_KEYS = collect_traits(ProcessOptions, NeedsBackend)
_DEPENDENT_KEYS = collect_traits(ProcessOptions, NeedsOption)

_RESERVED_NAMES = {WEB: "the service's own options describe it", "release": "use release-command"}


def parse_process_tables(
    tables: Any, origin: str, describe_error: DescribeError
) -> dict[str, ProcessOptions]:
    """Return the options of each process type, by name.

    Args:
        tables: The value of the key `process`.
        origin: Where that key was set, such as "process in [service.shop] of lb.toml".
        describe_error: Formats a validation error.

    Raises:
        SettingsError: A name or an option is invalid.
    """
    found = iter_tables(tables, origin, kind="process", example="worker", limit=MAX_PROCESS_TYPES)
    return {location.name: _parse_table(location, table, describe_error) for location, table in found}


def _parse_table(
    location: TableLocation, table: Mapping[str, Any], describe_error: DescribeError
) -> ProcessOptions:
    if reason := _RESERVED_NAMES.get(location.name):
        raise SettingsError(f"{location.describe()}: the name is reserved; {reason}")
    if not PROCESS_NAME_PATTERN.fullmatch(location.name):
        raise SettingsError(
            f"{location.describe()}: a name must be at most {MAX_TYPE_NAME_LENGTH} lowercase letters, "
            "digits, hyphens and underscores"
        )

    values = normalize_keys(table, location.describe())
    for field in values:
        if field in ROUTE_FIELDS:
            problem = "a worker has no route; only the service's web process gets requests"
        elif field in Settings.model_fields and field not in ProcessOptions.model_fields:
            problem = "cannot be set for one process type; move it to the service"
        else:
            continue
        raise SettingsError(f"{location.describe(field)}: {problem}", code=ErrorCode.MISPLACED_OPTION)

    return validate_table(ProcessOptions, values, location, describe_error)


def resolve_process_options(
    settings: Settings,
    provided: Collection[str],
    origin: DescribeOrigin,
    environ: Mapping[str, str],
    notices: list[str],
    warnings: list[ConfigWarning],
    *,
    is_named: bool,
) -> tuple[Settings, dict[str, str]]:
    """Check the process types against the service, read their environment files, and set `web`.

    Args:
        provided: The names of all options that were set for the service, including its routes.
        warnings: Receives the errors in environment files that do not prevent a start.
        is_named: Whether the service has a table of its own, and can therefore have routes.

    Returns:
        The settings, and the env file of each worker's variable that comes from one, by `PROCESS.NAME`.

    Raises:
        SettingsError: An option is missing, or conflicts with the service.
    """
    resolved = {}
    env_sources = {}
    for name, process in settings.process.items():
        location = TableLocation("process", name, origin("process"))
        _check_process(process, settings, location)

        sources = settings.model_copy(update={"env": process.env, "env_file": process.env_file})
        errors: list[str] = []
        try:
            env = sources.read_environment(environ, notices, errors)
        except ValueError as error:
            key = location.describe("env_file" if process.env_file else "env")
            raise SettingsError(f"{key}: {error}", code=ErrorCode.INVALID_ENVIRONMENT) from None
        warnings += check_env_file(location.describe("env_file"), errors)

        resolved[name] = process.model_copy(update={"env": env, "env_file": ()})
        inline = {variable.partition("=")[0] for variable in process.env}
        for variable in {variable.partition("=")[0] for variable in env} - inline:
            env_sources[f"{name}.{variable}"] = " or ".join(process.env_file)

    has_web = settings.web
    has_other_work = bool(resolved or settings.cron)
    if has_other_work and "web" not in provided and not _names_web_process(settings, provided, is_named):
        has_web = False

    # At the top level, `host` is the address to listen on. It does not need a web process, but it shows that
    # the user expects requests, so the tables alone must not take the web process away.
    if not (has_web or is_named) and "host" in provided and "web" not in provided:
        kind, name = (
            ("cron", next(iter(settings.cron))) if settings.cron else ("process", next(iter(resolved)))
        )
        raise SettingsError(
            f"{TableLocation(kind, name, origin(kind)).describe()}: without a `command` beside this table, "
            "nothing would respond to requests; above the table, write web = true to run the sample too, or "
            "web = false to run only the tables",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )

    for field in (*(("host", "path") if is_named else ()), "command", "static"):
        if not has_web and field in provided:
            problem = (
                "the service has no web process; remove this option, or remove web = false"
                if "web" in provided
                else "the service has a worker or a cron job, but names no web process; beside this key, set "
                '`command`, or procfile = "Procfile"; remove the key only if the service needs no requests'
            )
            raise SettingsError(
                f"{origin(field)}: {problem}",
                code=ErrorCode.CONFLICTING_OPTIONS,
            )

    settings = settings.model_copy(update={"process": resolved, "web": has_web})
    check_memory_restart(settings, origin)
    return settings, env_sources


def _names_web_process(settings: Settings, provided: Collection[str], is_named: bool) -> bool:
    """Return whether the options of a service with workers describe a web process too. An image's own
    command counts as one only if requests are routed to the service.
    """
    if any(
        field in provided for field in ("command", "procfile", "static", "upstream", "container_template")
    ):
        return True
    is_routed = not is_named or "host" in provided or "path" in provided
    return is_routed and settings.effective_backend() != "process"


def _check_process(process: ProcessOptions, settings: Settings, location: TableLocation) -> None:
    if process.command is None and process.container_template is None and not settings.procfile:
        # `up` reads a folder's Procfile only until the service has a table. For an image, that key would
        # also take the web process from the image's own command.
        advice = "set it"
        if settings.effective_backend() == "process":
            advice += ', or, if a Procfile has the command, give the service procfile = "Procfile"'
        raise SettingsError(
            f"{location.describe('command')}: is missing; {advice}", code=ErrorCode.MISSING_OPTION
        )
    if process.replicas > settings.max_replicas:
        raise SettingsError(
            f"{location.describe('replicas')}: {process.replicas} is more than max-replicas "
            f"{settings.max_replicas}",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )

    for field, backend in _BACKEND_KEYS.items():
        if getattr(process, field) is not None and settings.effective_backend() not in backend.backends:
            raise SettingsError(
                f"{location.describe(field)}: {backend.problem}", code=ErrorCode.UNSUPPORTED_BY_BACKEND
            )

    for field, needed in _DEPENDENT_KEYS.items():
        if field in process.model_fields_set and not getattr(process, needed.name):
            raise SettingsError(
                f"{location.describe(field)}: has no effect without {needed.name.replace('_', '-')}",
                code=ErrorCode.MISSING_OPTION,
            )


def mark_declined_web(service: ServiceSettings, sources: Iterable[OptionSource]) -> ServiceSettings:
    """Record whether the user has written `web = false`, which a plan must tell from an inferred value."""
    is_written = any("web" in values for _, values in sources)
    return replace(service, declines_web=True) if is_written and not service.settings.web else service


def drop_unused_route(service: ServiceSettings) -> ServiceSettings:
    """Take the default route, which matches every request, away from a service without a web process."""
    return service if service.settings.web else replace(service, excluded_routes=tuple(service.routes))


def check_worker_hostnames(services: Collection[ServiceSettings]) -> None:
    """Raise `SettingsError` if the workers of a process type would have the hostnames of other replicas, or
    hostnames that are too long.
    """
    owners = {service.name: f"[service.{service.name}]" for service in services}
    for prefix, table in _list_worker_prefixes(services):
        if (other := owners.setdefault(prefix, table)) != table:
            raise SettingsError(
                f"{table}: its replicas would be called {prefix}-N, like those of {other}; rename one",
                code=ErrorCode.DUPLICATE_SERVICE,
            )
        if len(prefix) > MAX_WORKER_PREFIX_LENGTH:
            raise SettingsError(
                f"{table}: the two names may have at most {MAX_WORKER_PREFIX_LENGTH - 1} characters together"
            )


def _list_worker_prefixes(services: Iterable[ServiceSettings]) -> Iterable[tuple[str, str]]:
    """Yield the hostname prefix and the table header of each process type."""
    for service in services:
        owner = "" if service.name == DEFAULT_SERVICE else service.name
        table = f"service.{owner}.process" if owner else "process"
        for name in service.settings.process:
            yield format_worker_prefix(owner, name), f"[{table}.{name}]"
