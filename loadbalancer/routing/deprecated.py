"""Released members and constants that the load balancer no longer uses, but a user's policy still may.

The members are added at run time, so type checkers do not see them and new code cannot rely on them.
"""

from collections.abc import Iterable
from types import MappingProxyType
from typing import Any, TypeVar

from loadbalancer.routing.latency import Clock
from loadbalancer.routing.penalty import PenaltyCause

__all__ = ["MANY_KEYS", "RESCUE_SPEEDUP", "SHORT_PATIENCE_SECONDS"]

_ClassT = TypeVar("_ClassT", bound=type)

RESCUE_SPEEDUP = 4
MANY_KEYS = 5
SHORT_PATIENCE_SECONDS = 2.0


def add_old_stall_members(stall_class: _ClassT) -> _ClassT:
    def record_rescued(self: Any, keys: Iterable[int], count: int = 1) -> None:
        self.rescued += count
        self._add_keys(self.rescued_keys, keys)

    # In earlier releases, a timeout above 0 was the verdict, so assigning one must still begin a probation.
    slot = vars(stall_class)["timeout"]

    def assign_timeout(self: Any, seconds: float) -> None:
        slot.__set__(self, seconds)
        self.is_on_probation = seconds > 0

    def set_timeout(self: Any, seconds: float) -> None:
        self.timeout = seconds
        self.moved = self.rescued = self.rescued_stateless = 0

    timeout = property(slot.__get__, assign_timeout)
    return _add_members(stall_class, record_rescued=record_rescued, set_timeout=set_timeout, timeout=timeout)


def add_old_work_members(work_class: _ClassT) -> _ClassT:
    return _add_members(
        work_class,
        abandoned=_alias("orphaned"),
        move_overdue=vars(work_class)["hedge_overdue"],
        streams=MappingProxyType({}),
        timeouts=0,
        last_data_at=None,
        is_blocked_by_stream=False,
    )


def add_old_upstream_members(upstream_class: _ClassT) -> _ClassT:
    def penalize(self: Any, clock: Clock, *, is_failure: bool) -> None:
        self.add_penalty(clock, PenaltyCause.FAILURES if is_failure else PenaltyCause.UNANSWERED)

    return _add_members(
        upstream_class,
        penalize=penalize,
        busy=_alias("is_in_use"),
        overdue=_alias("drain_expired"),
        on_overdue=_alias("on_drain_end"),
    )


def _alias(name: str) -> property:
    return property(lambda self: getattr(self, name), lambda self, value: setattr(self, name, value))


def _add_members(owner: _ClassT, **members: object) -> _ClassT:
    for name, member in members.items():
        setattr(owner, name, member)
    return owner
