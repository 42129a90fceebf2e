"""Registry of the services that `python -m server NAME` can run.

Services are imported lazily, so the default app does not need the dependencies of the others.
"""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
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
    return import_service(name)(server_id)


def import_service(name: str) -> Callable[[str], Quart]:
    """Return the `create_app` function of the service `name`, or raise `ServiceConfigError`."""
    if name not in SERVICES:
        raise ServiceConfigError(f"there is no service {name!r}: choose one of {', '.join(SERVICES)}")
    service = SERVICES[name]
    try:
        return cast(Callable[[str], Quart], import_module(service.module).create_app)
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package == "server":  # The traceback shows which import is misspelled.
            raise

        advice = "add its package to server/requirements.txt"
        if service.extra and package in _PACKAGES_OF_EXTRAS:
            advice = (
                f"the service '{name}' needs the extra '{service.extra}' of loadbalancer; "
                f"in the project's folder, run: {_format_install_command(service.extra)}"
            )
        raise ServiceConfigError(f"{error}: {advice}") from None


def _format_install_command(extra: str) -> str:
    # The Makefile leaves this file in its virtual environment, which may have no pip.
    if Path(sys.prefix, ".installed").exists():
        return "make .venv/.installed-server"
    return f'pip install ".[{extra}]"'
