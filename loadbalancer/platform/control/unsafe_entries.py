"""Applies `config.unsafe_settings` to the stored services, and to the edits of a start or SIGHUP."""

from collections.abc import Iterable
from dataclasses import replace
from itertools import chain

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.services import ServiceSettings, is_stray_default
from loadbalancer.errors import BadRequestError
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.state.service_list import DesiredServiceList, LoadedConfig, ServiceEntry
from loadbalancer.util.tasks import collect_gradually


async def check_loaded_config(loaded: LoadedConfig, default: ServiceSettings) -> list[str]:
    """Return the unsafe settings of a configuration.

    Args:
        default: Its service `default`, which `loaded` lacks if that has no replicas.
    """
    entries = loaded.services
    services: Iterable[ServiceSettings] = (
        replace(entry.build_settings(default.settings), files=entry.files) for entry in entries
    )
    if not default.has_replicas:
        services = chain([default], services)

    found = await collect_gradually(
        service.list_unsafe_settings(is_stray_default=_is_stray(service, entries)) for service in services
    )
    return [*chain.from_iterable(found)]


def check_running_service(controller: ServiceController, desired: DesiredServiceList) -> list[str]:
    """Return the unsafe settings with which a service runs, because an earlier release has accepted them."""
    service = controller.published
    return service.list_unsafe_settings(
        env_sources=controller.env_sources, is_stray_default=_is_stray(service, desired.services)
    )


def refuse_unsafe_deployment(controller: ServiceController, desired: DesiredServiceList) -> None:
    """Raise `BadRequestError` if the service has an unsafe setting, which a `deploy` would carry over."""
    if problems := check_running_service(controller, desired):
        command = Command("up") if controller.project else Command("apply", ["FILE"])
        raise BadRequestError(
            Message("\n".join(problems), "\nfix the file, and run `", command, "`"),
            code=ErrorCode.INVALID_OPTION,
        )


def _is_stray(service: ServiceSettings, entries: Iterable[ServiceEntry]) -> bool:
    if service.name != DEFAULT_SERVICE:
        return False
    has_named = any(entry.name != DEFAULT_SERVICE and not entry.project for entry in entries)
    return is_stray_default(service, has_named_services=has_named)
