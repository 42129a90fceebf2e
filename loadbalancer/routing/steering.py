"""Steers requests away from a replica that does badly. Every policy that looks at the load asks here.

Requests in flight are a misleading measure of load, because a replica that fails at once always looks idle.
So a request that has ended badly goes on counting for a while, and a replica that fails everything comes
last. This needs no verdict: a replica is only compared with the others, and still serves if none does better.
"""

from collections.abc import Callable, Collection, Sequence
from operator import attrgetter

from loadbalancer.routing.upstream import Upstream

Choose = Callable[[str, Collection[Upstream]], Upstream | None]
"""A policy's own choice, with the arguments of `Policy.pick`."""


class Steering:
    """The loads of one policy's upstreams, with their penalties."""

    __slots__ = ("_upstreams", "is_enabled")

    def __init__(self, upstreams: Sequence[Upstream]) -> None:
        self._upstreams = tuple(upstreams)
        self.is_enabled = len(set(map(attrgetter("version"), upstreams))) == 1
        """False while versions differ. A bad canary must get its share, or it would pass unnoticed."""

    def get_load(self, upstream: Upstream) -> int:
        """Return the number of requests that are in flight on an upstream, or count as if they were."""
        if upstream.penalty is None or not self.is_enabled:
            return upstream.in_flight
        return upstream.in_flight + upstream.penalty.load

    def is_failing(self, upstream: Upstream) -> bool:
        return upstream.penalty is not None and self.is_enabled and upstream.penalty.is_failing

    def pick(self, choose: Choose, key: str, tried: Collection[Upstream]) -> Upstream | None:
        """Return what a policy chooses, but an upstream that comes last only if there is no other."""
        chosen = choose(key, tried)
        if chosen is None or chosen.penalty is None or not self._comes_last(chosen):
            return chosen

        avoided = {*tried, *filter(self._comes_last, self._upstreams)}
        if avoided.issuperset(self._upstreams):
            return chosen
        return choose(key, avoided)

    def _comes_last(self, upstream: Upstream) -> bool:
        return upstream.penalty is not None and self.is_enabled and upstream.penalty.comes_last
