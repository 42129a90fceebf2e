"""Applies `config.unsafe_settings` to the stored services, and to the edits of a start or SIGHUP."""

from collections.abc import Iterable
from dataclasses import replace
from itertools import chain

from loadbalancer.api.advice import RELOAD_ADVICE
from loadbalancer.api.commands import Command
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.problems import Problem, Remedy
from loadbalancer.config.commands import check_stored_commands
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.config.services import ConfigWarning, ServiceSettings, is_stray_default
from loadbalancer.errors import BadRequestError
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.state.config_file import advise_on_fix
from loadbalancer.platform.state.service_list import DesiredServiceList, LoadedConfig, ServiceEntry
from loadbalancer.util.tasks import collect_gradually


async def check_loaded_config(loaded: LoadedConfig, context: BalancerProcessContext) -> list[str]:
    """Return the unsafe settings of a configuration, and its access controls that reach no service."""
    entries, default = loaded.services, context.loaded_default
    services: Iterable[ServiceSettings] = (
        replace(entry.build_settings(default.settings), files=entry.files, env_sources=entry.env_sources)
        for entry in entries
    )
    if not default.has_replicas:
        services = chain([default], services)

    found = await collect_gradually(
        service.list_unsafe_settings(is_stray_default=_is_stray(service, entries)) for service in services
    )
    unprotected = [warning.message for warning in context.warnings if warning.is_unprotected]
    return [*chain.from_iterable(found), *unprotected]


def check_running_service(
    controller: ServiceController, desired: DesiredServiceList, file: str
) -> Problem | None:
    """Return the unsafe settings with which a service runs, because an earlier release has accepted them.

    Args:
        file: The result of `find_config_file`.
    """
    is_stray = _is_stray(controller.published, desired.services)
    sources = controller.published, controller.wanted, controller.service.desired.current_version, is_stray

    # The dashboard asks for the status of every service each second.
    if controller.unsafe_settings is None or controller.unsafe_settings[0] != sources:
        controller.unsafe_settings = sources, *_list_problems(controller, is_stray=is_stray)
    _, problems, is_from_rollback = controller.unsafe_settings
    if not problems:
        return None

    is_project = bool(controller.project)
    remedy = advise_on_fix(file, "deployments are refused meanwhile; fix that", is_project=is_project)
    if is_from_rollback:
        command = Command("up") if is_project else Command("apply", ["--force", file])
        remedy = Remedy("deployments are refused until you undo the rollback with", command)
    return Problem("\n".join(problems), remedy)


def _list_problems(controller: ServiceController, *, is_stray: bool) -> tuple[list[str], bool]:
    """Return a service's unsafe settings, and whether a rollback has brought back ones that its configuration
    no longer has.
    """
    service = replace(controller.published, env_sources=controller.env_sources)
    problems = service.list_unsafe_settings(is_stray_default=is_stray)
    if problems or not (version := controller.service.desired.current_version):
        return problems, False

    problems = _with_version(service, version).list_unsafe_settings(is_stray_default=is_stray)
    for key, problem in check_stored_commands(version.spec):
        problems.append(f"{key} in version {version.number}: {problem}")
    return problems, True


def refuse_unsafe_deployment(
    controller: ServiceController, desired: DesiredServiceList, file: str, warnings: Iterable[ConfigWarning]
) -> None:
    """Raise `BadRequestError` if the service has an unsafe setting, which a `deploy` would carry over."""
    if problem := check_running_service(controller, desired, file):
        raise BadRequestError(problem, code=ErrorCode.INVALID_OPTION)

    # The server's own file and variables have no influence on a project.
    for warning in () if controller.project else warnings:
        if warning.is_unprotected and warning.service in ("", controller.published.name):
            raise BadRequestError(Problem(warning.message, RELOAD_ADVICE), code=warning.code)


def _with_version(service: ServiceSettings, version: ServiceVersion) -> ServiceSettings:
    """Return `service` with the values that `version` has for the options that the checks read."""
    spec = version.spec
    configured = {*version.configured_env}  # A variable of `deploy` stands in no table.
    options = {
        "static": tuple(map("=".join, spec.static)),
        "volume": spec.volumes,
        "container_template": spec.container_template,
        "label": tuple(map("=".join, spec.labels)),
        "env": tuple(f"{name}={value}" for name, value in spec.env if name in configured),
    }
    return replace(service, settings=service.settings.model_copy(update=options))


def _is_stray(service: ServiceSettings, entries: Iterable[ServiceEntry]) -> bool:
    if service.name != DEFAULT_SERVICE:
        return False
    has_named = any(entry.name != DEFAULT_SERVICE and not entry.project for entry in entries)
    return is_stray_default(service, has_named_services=has_named)
