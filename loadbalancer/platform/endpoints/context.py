"""Gives the platform's routes the service that the current admin request addresses.

The core's routes need only its pool, which they get from `admin.common.service_context`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from loadbalancer.admin.common.service_context import NO_SERVICE_MESSAGE, UnknownServiceError, bind_service
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.service.core import Service

_current_controller: ContextVar[ServiceController | None] = ContextVar("controller")


@contextmanager
def bind_controller(controller: ServiceController | None) -> Iterator[None]:
    """Make all routes, including the core's, address this controller's service inside a `with` block."""
    token = _current_controller.set(controller)
    try:
        with bind_service(controller):
            yield
    finally:
        _current_controller.reset(token)


def find_current_controller() -> ServiceController | None:
    """Return the controller of the addressed service, or None if the load balancer has no service."""
    return _current_controller.get()


def current_controller() -> ServiceController:
    """Return the controller of the addressed service.

    Raises:
        UnknownServiceError: The load balancer has no service.
    """
    controller = find_current_controller()
    if controller is None:
        raise UnknownServiceError(NO_SERVICE_MESSAGE)
    return controller


def current_service() -> Service:
    """Return the addressed service. Errors are raised as in `current_controller`."""
    return current_controller().service
