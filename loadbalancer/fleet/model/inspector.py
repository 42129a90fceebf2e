"""The functions with which a backend lets the pool look into a running instance."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass

from loadbalancer.fleet.model.output_feed import OutputFeed

Lines = Sequence[str]
"""Output lines without line endings."""

OutputSource = Callable[[int, bool], AsyncIterator[Lines]]
"""A function `(tail, follow)` that yields an instance's output in batches of lines, and may raise
`BackendError`.

`tail` is the number of existing lines to yield. With `follow`, new lines are also yielded until the instance
exits.
"""


async def empty_output(_tail: int, _follow: bool) -> AsyncIterator[Lines]:
    """An `OutputSource` that yields nothing."""
    nothing: tuple[Lines, ...] = ()
    for lines in nothing:
        yield lines


@dataclass(frozen=True, slots=True)
class Healthcheck:
    """The health check of one container. See `run_healthcheck` and its start period below."""

    run: Callable[[], Awaitable[str]]
    start_period: float


@dataclass(frozen=True, slots=True)
class InstanceInspector:
    """Functions that a backend provides to inspect one running instance. A field is None if the backend does
    not support it.

    Args:
        output: Reads the instance's output.
        filtered_output: Reads the instance's output without the access log lines of heartbeats.
        recent_output: Returns a source of the output of the given number of last seconds.
        feed: Provides the output with its original times. Without it, `output` is recorded.
        is_output_logged: Whether the backend copies the output to the load balancer's log.
        is_stopped: Returns whether a signal has suspended the program.
        find_listen_addresses: Returns the addresses on which the instance listens, or None if they are
            unknown.
        find_exposed_addresses: Returns the instance's non-loopback listen addresses, if it shares the host's
            network.
        check_health: Runs a worker's health command. Returns why it failed, or an empty string if it passed,
            and raises `BackendError` if the result is unknown. Cancelling the call abandons the command.
        anonymous_volumes: The mount points of the container's anonymous volumes.
        check_ready: Must pass once before the instance's other health checks begin. Returns why it failed,
            or an empty string if it passed, and raises `BackendError` if it never will.
        has_remote_address: Whether the container's network is outside the load balancer's network namespace.
        run_healthcheck: Runs the health check of a container once. Returns why it failed, or an
            empty string if it passed.
        exposed_ports: The TCP ports that the container's image declares with `EXPOSE`.
        healthcheck_command: The command that `run_healthcheck` runs.
        healthcheck_start_period: The seconds after the start in which the engine ignores failures of it.
        find_fatal_healthcheck: Replaces `run_healthcheck` where the engine stops a container that fails its
            check. Returns None if there is no check, if it has passed, or if it cannot be run.
        find_network_failure: Probes the instance's address. Returns why the network does not reach it
            although it runs, or an empty string.
        has_local_data: Whether the instance has mounts that only its node can provide.
        created_at: The Unix time of the instance's creation, or 0 if it is unknown.
        seeded_volumes: The mount points of the writable volumes that a later version has added, and that the
            container has inherited.
        is_resumable: See `Instance.is_resumable`.
        has_data: Returns whether a second container would lack data that this one has, or may have.
    """

    output: OutputSource
    filtered_output: OutputSource | None = None
    is_output_logged: bool = False
    is_stopped: Callable[[], Awaitable[bool]] | None = None
    find_listen_addresses: Callable[[], Sequence[str] | None] | None = None
    find_exposed_addresses: Callable[[], Awaitable[Sequence[str]]] | None = None
    check_health: Callable[[], Awaitable[str]] | None = None
    recent_output: Callable[[float], OutputSource] | None = None
    feed: OutputFeed | None = None
    anonymous_volumes: Sequence[str] = ()
    check_ready: Callable[[], Awaitable[str]] | None = None
    has_remote_address: bool = False
    run_healthcheck: Callable[[], Awaitable[str]] | None = None
    exposed_ports: Sequence[int] = ()
    healthcheck_command: tuple[str, ...] = ()
    healthcheck_start_period: float = 0.0
    find_fatal_healthcheck: Callable[[], Awaitable[Healthcheck | None]] | None = None
    find_network_failure: Callable[[], Awaitable[str]] | None = None
    has_local_data: bool = False
    created_at: float = 0.0
    seeded_volumes: Sequence[str] = ()
    is_resumable: Callable[[], bool] | None = None
    has_data: Callable[[], Awaitable[bool]] | None = None
