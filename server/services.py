"""Registry of the services that `python -m server NAME` can run.

Services are imported lazily, so the default app does not need the dependencies of the others.
"""

from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from typing import cast

from quart import Quart

DEFAULT_SERVICE = "home"

_PACKAGES_OF_EXTRAS = ("aiosqlite", "asyncpg", "greenlet", "msgspec", "sqlalchemy")


@dataclass(frozen=True)
class SampleService:
    """The module and the dependencies of a service that `python -m server NAME` can run.

    Args:
        module: Module that provides `create_app(server_id)`.
        extra: Package extra that installs the service's dependencies, or "" if it needs none.
    """

    module: str
    extra: str = ""


SERVICES = {
    "home": SampleService("server.app"),
    "bookings": SampleService("server.bookings.app", "bookings"),
    "likes": SampleService("server.likes.app", "cluster"),
    "ratings": SampleService("server.ratings.app", "cluster"),
}


class ServiceConfigError(Exception):
    """A service cannot start: an argument or environment variable is invalid, or a library is missing."""


def create_service_app(name: str, server_id: str) -> Quart:
    """Import the service `name` and create its app for the replica `server_id`.

    Raises:
        ServiceConfigError: The service is unknown, a dependency is missing, or a variable is invalid.
    """
    if name not in SERVICES:
        raise ServiceConfigError(f"there is no service {name!r}: choose one of {', '.join(SERVICES)}")
    service = SERVICES[name]
    try:
        create = cast(Callable[[str], Quart], import_module(service.module).create_app)
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package == "server":  # The traceback shows which import is misspelled.
            raise

        advice = "add its package to server/requirements.txt"
        if service.extra and package in _PACKAGES_OF_EXTRAS:
            advice = f"the service '{name}' needs the extra '{service.extra}' of loadbalancer"
        raise ServiceConfigError(f"{error}: {advice}") from None
    return create(server_id)
