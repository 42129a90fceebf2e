"""Tracks which service the current admin request addresses.

All services share one Quart application, because creating an application takes 20 ms.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

from loadbalancer.config.services import ServiceSettings
from loadbalancer.fleet.fleet import Fleet
from loadbalancer.status.traffic_sampler import TrafficSampler
from loadbalancer.telemetry.event_stream import EventStream


class ManagedService(Protocol):
    """The parts of a running service that the admin routes use. `control.service_controller` implements this
    protocol.
    """

    fleet: Fleet
    events: EventStream
    sampler: TrafficSampler

    @property
    def service(self) -> ServiceSettings:
        """The active options and routes."""

    @property
    def project(self) -> str:
        """The project that the service belongs to, or "" if it belongs to none."""

    @property
    def env_sources(self) -> Mapping[str, str]:
        """The env file of each configured variable that comes from one."""


_current_service: ContextVar[ManagedService] = ContextVar("service")


@contextmanager
def bind_service(service: ManagedService) -> Iterator[None]:
    """Make `current_service` return `service` for the duration of a `with` block."""
    token = _current_service.set(service)
    try:
        yield
    finally:
        _current_service.reset(token)


def current_service() -> ManagedService:
    """Return the service that the current admin request addresses."""
    return _current_service.get()
