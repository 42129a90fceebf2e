"""Reasons why a replica exited or is out of rotation: a human-readable message with a stable code."""

from enum import StrEnum, unique
from typing import Self

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.problems import (
    OUTPUT_SEPARATOR,
    Problem,
)
from loadbalancer.errors import LoadBalancerError

REUSED_REASON = "its kept container has started again, with its data"


@unique
class ReasonCode(StrEnum):
    """The cause of a replica's exit or failure. The values are public: never change or reuse one."""

    COMPLETED = "completed"
    """The process exited with status 0."""
    EXITED = "exited"
    KILLED = "killed"
    """The process got SIGKILL."""
    SIGNALED = "signaled"
    OUT_OF_MEMORY = "out_of_memory"
    STOPPED_EXTERNALLY = "stopped_externally"
    EXITED_UNOBSERVED = "exited_unobserved"
    UNHEALTHY = "unhealthy"
    """The container's own health check failed."""
    NOT_STARTED = "not_started"
    AWAITING_DEPLOYMENT = "awaiting_deployment"
    """The service has no version, because its image or files have not been uploaded yet."""
    TASK_FAILED = "task_failed"
    """The Swarm rejected the task, or it failed without an exit status."""
    SERVICE_CHANGED = "service_changed"
    """Someone else removed or updated the replica's Swarm service."""
    NODE_DOWN = "node_down"
    NODE_UNREACHABLE = "node_unreachable"
    """Swarm calls the node ready, but the overlay network does not reach it."""
    NODE_DRAINED = "node_drained"
    """The Swarm node has the availability `drain`."""
    NODE_EVACUATED = "node_evacuated"
    """The Swarm node has the label `loadbalancer.drain`."""
    VOLUME_UNAVAILABLE = "volume_unavailable"
    """The replica cannot run on the Swarm node that has its volume."""
    VOLUME_MOVED = "volume_moved"
    """The replica's volume is now on another Swarm node."""
    REBALANCED = "rebalanced"
    RESTART_REQUESTED = "restart_requested"
    MAX_MEMORY_RESTART = "max_memory_restart"
    """The replica was restarted gracefully, because it had grown beyond that option."""
    NETWORK_DISCONNECTED = "network_disconnected"
    CONTAINER_REMOVED = "container_removed"
    CONTAINER_PAUSED = "container_paused"
    NAME_NOT_RESOLVED = "name_not_resolved"
    ADDRESS_CHANGED = "address_changed"
    """The name of an external server has another address."""
    TLS_FAILED = "tls_failed"
    """The TLS handshake with an external server failed, or its certificate was rejected."""
    PORT_IN_USE = "port_in_use"
    WRONG_PORT = "wrong_port"
    NOT_LISTENING = "not_listening"
    PORT_UNREACHABLE = "port_unreachable"
    NETWORK_UNREACHABLE = "network_unreachable"
    """The container's network is not on this machine, as with rootless Docker or Docker Desktop."""
    HEALTH_CHECK_REFUSED = "health_check_refused"
    HEALTH_CHECK_BROKEN = "health_check_broken"
    """The connection or the stream failed, or the replica speaks another protocol."""
    HEALTH_CHECK_BAD_STATUS = "health_check_bad_status"
    HEALTH_CHECK_TIMEOUT = "health_check_timeout"
    STUCK = "stuck"
    """The replica passes its heartbeats, but completes no request."""
    PAGE_CHECK_FAILED = "page_check_failed"
    PORT_EXPOSED = "port_exposed"
    """A new process of a protected service listens beyond loopback."""


class Reason(str):
    """A message that explains an exit or a failure, together with a stable code.

    It is a subclass of `str`, so the API and the log can show it directly. String operations lose the code,
    so use `wrap` to put a reason into a longer sentence.

    Args:
        summary: The message without the replica's output. A `Problem` keeps its remedies apart.
        code: The cause; None if it is unknown.
        output: The replica's last output. It may contain secrets, so public endpoints show `summary` only.
        detail: The original error text from the operating system or the container engine.
        exit_status: The exit status as a shell reports it, if the program has exited.
    """

    OUTPUT_SEPARATOR = OUTPUT_SEPARATOR

    summary: str
    code: ReasonCode | ErrorCode | None
    output: str
    detail: str
    exit_status: int | None

    def __new__(
        cls,
        summary: str,
        code: ReasonCode | ErrorCode | None = None,
        output: str = "",
        detail: str = "",
        exit_status: int | None = None,
    ) -> Self:
        """Create the string from `summary`, followed by `output` if there is any."""
        self = super().__new__(cls, f"{summary}{cls.OUTPUT_SEPARATOR}{output}" if output else summary)
        self.summary, self.code, self.output, self.detail = summary, code, output, detail
        self.exit_status = exit_status
        return self

    @staticmethod
    def from_source(source: str | LoadBalancerError) -> "Reason":
        """Convert a string or an error to a `Reason`, preserving any code and replica output that it has."""
        if isinstance(source, Reason):
            return source
        if isinstance(source, str):
            # If a reason was flattened to a plain string by mistake, its output must still stay private.
            summary, _, output = source.partition(Reason.OUTPUT_SEPARATOR)
            return Reason(summary, output=output)
        reason = Reason.from_source(source.args[0])
        cause = source.__cause__
        while cause is not None and cause.__cause__ is not None:
            cause = cause.__cause__
        return Reason(
            reason.summary, reason.code or source.code, reason.output, reason.detail or str(cause or "")
        )

    def wrap(self, prefix: str = "", suffix: str = "", code: ReasonCode | None = None) -> "Reason":
        """Return this reason with text around its summary, and optionally with a more specific code."""
        summary = Problem(self.summary).wrap(prefix, suffix)
        return Reason(summary, code or self.code, self.output, self.detail, self.exit_status)

    def advise(self, *remedies: str) -> "Reason":
        """Return this reason with further remedies."""
        return Reason(Problem(self.summary, *remedies), self.code, self.output, self.detail, self.exit_status)
