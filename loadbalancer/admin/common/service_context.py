"""Tracks which service the current admin request addresses.

All services share one Quart application, because creating an application takes 20 ms.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.plan import PlanNote
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.services import ServiceSettings
from loadbalancer.errors import BackendError, LoadBalancerError
from loadbalancer.fleet.fleet import Fleet
from loadbalancer.platform.service.service import Service
from loadbalancer.platform.status.traffic_sampler import TrafficSampler
from loadbalancer.telemetry.event_stream import EventStream

NO_SERVICE_MESSAGE = Message("there is no service yet; `", Command("up"), "` adds one")


class UnknownServiceError(LoadBalancerError):
    """No service has the requested name, or there is no service at all."""

    code = ErrorCode.UNKNOWN_SERVICE
    status = 404


class ManagedService(Protocol):
    """The parts of a running service that the admin routes use. `platform.control.service_controller`
    implements this protocol.
    """

    service: Service
    fleet: Fleet
    events: EventStream
    sampler: TrafficSampler

    @property
    def published(self) -> ServiceSettings:
        """The active options and routes."""

    @property
    def project(self) -> str:
        """The project that the service belongs to, or "" if it belongs to none."""

    @property
    def env_sources(self) -> Mapping[str, str]:
        """The env file of each configured variable that comes from one."""

    @property
    def lacks_route(self) -> bool:
        """Whether routes are configured for the service, but it has no active one."""

    async def check_data(self, running: ServiceSpec, new: ServiceSpec) -> list[PlanNote]:
        """Return the warnings about data for a switch between two versions."""


_current_service: ContextVar[ManagedService | None] = ContextVar("service")


@contextmanager
def bind_service(service: ManagedService | None) -> Iterator[None]:
    """Make `current_service` return `service` for the duration of a `with` block."""
    token = _current_service.set(service)
    try:
        yield
    finally:
        _current_service.reset(token)


def find_current_service() -> ManagedService | None:
    """Return the service that the current admin request addresses, or None if there is no service."""
    return _current_service.get()


def current_service() -> ManagedService:
    """Return the service that the current admin request addresses.

    Raises:
        UnknownServiceError: The load balancer has no service.
    """
    if (service := find_current_service()) is None:
        raise UnknownServiceError(NO_SERVICE_MESSAGE)
    return service


def get_current_service_name() -> str:
    """Return the name of the service that the current admin request addresses, or "" if there is none."""
    service = find_current_service()
    return "" if service is None else service.published.name


def check_saved(change: str) -> None:
    """Raise `BackendError` if the current service's state could not be saved after a change.

    Scaling and maintenance mode take effect without the disk, because they must work in an emergency.

    Args:
        change: The subject of the message, such as "the new replica count".
    """
    if problem := current_service().fleet.store.problem:
        raise BackendError(
            f"{change} is in effect, but it could not be saved: {problem}. A restart of the load balancer "
            "would undo it. Free some space or restore access; the load balancer keeps trying to save it",
            code=ErrorCode.STORAGE_ERROR,
        )
