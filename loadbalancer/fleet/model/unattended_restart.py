"""A restart that nobody has ordered. It is never urgent, so the old instance gets time to finish its work."""

import asyncio
from dataclasses import dataclass, field

from loadbalancer.fleet.model.instance_runtime import new_future


@dataclass(eq=False)
class UnattendedRestart:
    """The terms on which an instance stops in such a restart, and how far its stop has come.

    Args:
        stop_timeout: The seconds that a worker gets after its stop signal, if the usual time is shorter.
        stops_first: Whether the successor must wait for the exit, even if the update order is `start-first`.
        causes_downtime: Whether no other replica serves meanwhile, so that the drain must be brief.
    """

    stop_timeout: float = 0.0
    stops_first: bool = False
    causes_downtime: bool = False

    signaled_at: float | None = field(default=None, init=False)
    """The event loop time at which the instance got its stop signal, or was adopted after it."""
    killed_after: float | None = field(default=None, init=False)
    """The stop timeout that the instance has exceeded, if it was killed."""
    is_stored: bool = field(default=False, init=False)
    """Whether the desired state tells the next load balancer that the instance has got its stop signal."""

    cut_short: "asyncio.Future[str]" = field(default_factory=new_future, init=False, repr=False)
    """Resolved with the name of an operation that cannot wait. The usual timeouts then apply."""
    handed_over: "asyncio.Future[str]" = field(default_factory=new_future, init=False, repr=False)
    """Resolved when the next load balancer is to wait for the exit."""

    def record_signal(self, now: float) -> None:
        self.signaled_at = now

    def record_kill(self, stop_timeout: float) -> None:
        self.killed_after = stop_timeout

    def mark_stored(self) -> None:
        self.is_stored = True

    def cut(self, operation: str) -> None:
        """Stop waiting for work, because of an `operation` such as "a deployment"."""
        if not self.cut_short.done():
            self.cut_short.set_result(operation)

    def hand_over(self) -> None:
        """Leave the rest of the wait to the next load balancer, or cut it if that would not know of it."""
        if not self.is_stored:
            self.cut("a restart of the load balancer")
        elif not self.handed_over.done():
            self.handed_over.set_result("")
