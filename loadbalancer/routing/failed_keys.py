"""Tells the failures of a few keys from those of their replica.

A key always leads to the same replica. So a broken page or a rate-limited client makes one healthy replica
look worse than all others. Like probation, these rules therefore count different keys.
"""

from typing import Final

MANY_KEYS: Final = 5
"""If this many keys fail on a replica, the keys are not the cause."""

MEMORY_SECONDS: Final = 30.0
"""How long the failure of a key is remembered."""

PATIENCE_SECONDS: Final = 10.0
"""After this long without any success, even a single key counts toward an ejection. It may be the only one
that the service has, and another replica may be able to serve it.
"""

SHORT_PATIENCE_SECONDS: Final = 2.0
"""The same if several keys fail, which makes the replica the likelier cause."""


class FailedKeys:
    """The latest keys whose requests have ended badly on one replica."""

    __slots__ = ("_failed_at",)

    def __init__(self) -> None:
        self._failed_at: dict[int, float] = {}

    def record(self, key: int, now: float) -> None:
        others = [other for other in self._list_recent(now) if other != key]
        self._failed_at = {other: self._failed_at[other] for other in others[1 - MANY_KEYS :]}
        self._failed_at[key] = now

    def is_spreading(self, key: int, now: float) -> bool:
        """Return whether a key has just begun to fail, while another one already does."""
        recent = self._list_recent(now)
        return bool(recent) and key not in recent

    def is_isolated(self, key: int, now: float, succeeded_at: float) -> bool:
        """Return whether a key is one of a few that keep failing, while the replica serves other requests."""
        recent = self._list_recent(now)
        if key not in recent or len(recent) >= MANY_KEYS:
            return False

        patience = PATIENCE_SECONDS if len(recent) == 1 else SHORT_PATIENCE_SECONDS
        return succeeded_at >= self._failed_at[key] or now - succeeded_at < patience

    def _list_recent(self, now: float) -> list[int]:
        return [key for key, failed_at in self._failed_at.items() if now - failed_at < MEMORY_SECONDS]
