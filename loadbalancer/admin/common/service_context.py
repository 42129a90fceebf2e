"""Tracks which service the current admin request addresses.

All services share one Quart application, because creating an application takes 20 ms.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.services import ServiceSettings, runs_only_sample_code
from loadbalancer.errors import BackendError, LoadBalancerError
from loadbalancer.fleet.core import ReplicaPool

NO_SERVICE_MESSAGE = Message("there is no service yet; `", Command("up"), "` adds one")


class UnknownServiceError(LoadBalancerError):
    """No service has the requested name, or there is no service at all."""

    code = ErrorCode.UNKNOWN_SERVICE
    status = 404


class ManagedService(Protocol):
    """The parts of a running service that the core's routes use."""

    @property
    def pool(self) -> ReplicaPool[Any]:
        """The replicas."""

    @property
    def published(self) -> ServiceSettings:
        """The options and routes with which the proxy serves the service."""


_current_service: ContextVar[ManagedService | None] = ContextVar("service")


@contextmanager
def bind_service(service: ManagedService | None) -> Iterator[None]:
    """Make `service` the one that admin requests address, for the duration of a `with` block."""
    token = _current_service.set(service)
    try:
        yield
    finally:
        _current_service.reset(token)


def _get_current_service() -> ManagedService:
    service = _current_service.get()
    if service is None:
        raise UnknownServiceError(NO_SERVICE_MESSAGE)
    return service


def current_pool() -> ReplicaPool[Any]:
    """Return the pool that the current admin request addresses.

    Raises:
        UnknownServiceError: The load balancer has no service.
    """
    return _get_current_service().pool


def current_options() -> ServiceOptions:
    """Return the options with which the proxy serves that pool."""
    return _get_current_service().published.settings


def get_current_service_name() -> str:
    """Return the name of the service that the current admin request addresses, or "" if there is none."""
    service = _current_service.get()
    return "" if service is None else service.published.name


def is_sample_addressed() -> bool:
    """Return whether the current admin request addresses a service that now runs a sample."""
    service = _current_service.get(None)
    version = None if service is None else service.pool.version
    return version is not None and runs_only_sample_code(version.spec)


def check_saved(change: str) -> None:
    """Raise `BackendError` if the current service's state could not be saved after a change.

    Scaling and maintenance mode take effect without the disk, because they must work in an emergency.

    Args:
        change: The subject of the message, such as "the new replica count".
    """
    if problem := current_pool().store.problem:
        raise BackendError(
            f"{change} is in effect, but it could not be saved: {problem}. A restart of the load balancer "
            "would undo it. Remove that cause; the load balancer keeps trying to save it",
            code=ErrorCode.STORAGE_ERROR,
        )
