"""Reads single options from a table that has not been validated.

Code that has a `Settings` reads its fields instead. But two kinds of tables cannot be validated where they
are read. The client must not judge a table that is meant for a server of another release, and a stored table
must stay readable even if this release rejects one of its values.

The client imports this module for most commands, so it does not import pydantic.
"""

from collections.abc import Callable, Mapping
from typing import Any, Generic, TypeVar

from loadbalancer.config.values.lists import to_list

T = TypeVar("T")


class _Option(Generic[T]):
    """An attribute that reads the option of the same name. `convert` gets None if that is not set."""

    def __init__(self, convert: Callable[[Any], T]) -> None:
        self._convert = convert

    def __set_name__(self, _owner: type, name: str) -> None:
        self._name = name

    def __get__(self, options: "RawOptions", _owner: type) -> T:
        key = self._name.replace("_", options.separator)
        return self._convert(options.table.get(key))


def _single() -> _Option[Any]:
    """Declare an option whose value is returned as it was written, or as None if it is not set."""
    return _Option(lambda value: value)


def _repeatable() -> _Option[list[Any]]:
    return _Option(lambda value: [] if value is None else to_list(value))


def _flag() -> _Option[bool]:
    return _Option(is_true)


def is_true(value: object) -> bool:
    """Return whether a value turns a flag on. One that comes from a variable is a string."""
    return str(value).lower() in ("true", "1", "yes", "on")


class RawOptions:
    """A view of a table with an attribute for each option, so that mypy finds a misspelled name.

    It fills in no defaults and rejects nothing. Add an attribute when you need another option.

    Args:
        separator: What stands between the words of a key in this table.
    """

    def __init__(self, table: Mapping[str, Any], separator: str = "_") -> None:
        self.table = table
        self.separator = separator

    # The load balancer
    acme_email = _single()
    acme_host = _repeatable()
    acme_root = _single()
    admin_listen = _single()
    admin_token = _single()
    backend = _single()
    http3 = _flag()
    http_port = _single()
    port = _single()
    tls_cert = _repeatable()
    tls_local = _flag()
    trusted_proxies = _repeatable()

    # What a service runs
    build = _single()
    build_command = _single()
    code = _single()
    command = _single()
    container_template = _single()
    cron = _single()
    env = _single()  # It may be a table, which a destination merges in another way than a list.
    folder = _single()
    image = _single()
    process = _single()
    replica_port = _single()
    static = _single()
    upstream = _repeatable()

    # Its requests
    basic_auth = _repeatable()
    forward_auth = _single()
    host = _repeatable()
    path = _repeatable()
    private = _repeatable()
    redirect_host = _repeatable()
    request_header = _repeatable()
    ring = _single()
    strip_path = _flag()

    # Its replicas
    depends_on = _repeatable()
    drain_timeout = _single()
    replicas = _single()
    stop_timeout = _single()
    update_order = _single()

    # Its data
    disposable = _repeatable()
    persist = _repeatable()
    renamed_from = _single()
    shared_volume = _repeatable()
    volume = _repeatable()
