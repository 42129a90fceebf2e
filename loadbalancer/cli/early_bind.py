"""Binds the listening port of `serve` before the configuration is loaded, using only the command line and the
environment.

After a restart, connections are refused until the port is bound. Loading and validating the configuration
first would prolong that by a few tenths of a second on a slow machine, mostly for imports.
"""

import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress

from loadbalancer.api.defaults import DEFAULT_HOST, DEFAULT_PORT
from loadbalancer.app.hot_restart.inheritance import get_inherited_sockets
from loadbalancer.net.listeners import ListenError, ListeningPort, open_port

DEFAULT_WORKERS = 1
"""The default of `--workers`."""

BindTarget = tuple[str, int, int]
"""The host, port and number of proxy processes, as passed to `open_port`."""


def guess_bind_target(argv: Sequence[str], environ: Mapping[str, str]) -> BindTarget | None:
    """Read `--host`, `--port` and `--workers` from the command line and the environment, without parsing the
    other options.

    Returns:
        The host, port and number of proxy processes. An unusual command line may yield a wrong guess. The
        result is None if a value is invalid, the host is not an IP address, a configuration file is used, or
        help is requested.
    """
    values = {
        f"--{name}": environ.get(f"LB_{name.upper()}") for name in ("host", "port", "workers", "config")
    }
    for argument, next_argument in zip(argv, [*argv[1:], ""], strict=True):
        name, equals, value = argument.partition("=")
        if name in values:
            values[name] = value if equals else next_argument

    host, port, workers, config = values.values()
    try:
        target = host or DEFAULT_HOST, int(port or DEFAULT_PORT), int(workers or DEFAULT_WORKERS)
        socket.getaddrinfo(target[0], target[1], flags=socket.AI_NUMERICHOST)  # A DNS lookup could be slow.
    except (ValueError, OverflowError, OSError):
        return None

    is_valid = 0 < target[1] < 1 << 16 and 0 < target[2] <= 64
    return target if is_valid and not config and not {"--help", "-h"} & {*argv} else None


class PreboundPort:
    """The listening port of `serve`, which can be bound at startup before the configuration is loaded.

    Args:
        target: Where to start listening immediately, or None to bind only when `open` is called.
    """

    def __init__(self, target: BindTarget | None = None) -> None:
        self._target = target
        self._port: ListeningPort | None = None
        self._stack = ExitStack()
        if target is not None:
            with suppress(ListenError):  # `open` retries and reports the error.
                self._port = self._stack.enter_context(open_port(*target))

    @contextmanager
    def open(self, target: BindTarget) -> Iterator[ListeningPort]:
        """Listen on `target` for the duration of a `with` block.

        The port that was bound at startup is reused if it matches `target`. Otherwise, it is closed first.

        Raises:
            ListenError: See `open_port`.
        """
        with self._stack:
            if self._port is not None and self._target == target:
                yield self._port
                return
        with open_port(*target, inherited=get_inherited_sockets()) as port:
            yield port
