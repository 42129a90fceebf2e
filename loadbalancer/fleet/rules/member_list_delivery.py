"""State machine that tracks the delivery of the member list to each replica. No I/O.

With `--members-path`, each replica receives the list of all replicas. The list's version increases with every
change. A version is resent until the replica acknowledges it or a newer version supersedes it. Each replica
has at most one update in flight.

                  change                       success
    acknowledged ────────► pending ─► sending ─────────► acknowledged
                              ▲          │
                              └──────────┘ failure, or the list has changed
"""

import random
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from enum import Enum, auto

from loadbalancer.util.backoff import jittered_backoff

INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.05, 2.0
"""The limits of the delay between attempts to send the member list. The delay doubles after each failure. It
starts short because a new replica is unreachable at first, and does not become ready until it has the list.
"""


@dataclass(frozen=True, slots=True)
class MemberListEntry:
    """One instance of a replica, as it appears in the member list.

    Args:
        number: The replica's ring number.
        incarnation: The ID of the container or process, or None if none is running.
        address: `host:port`, or None if no instance is running.
        state: `starting`, `up`, `draining` or `down`.
    """

    hostname: str
    number: int
    incarnation: str | None
    address: str | None
    state: str


@dataclass(frozen=True, slots=True)
class MemberListUpdate:
    """A member list to send to one replica.

    Args:
        recipient: The receiving instance, which always has an address and an incarnation.
        version: The version of the list.
    """

    recipient: MemberListEntry
    version: int
    members: Sequence[MemberListEntry]

    def as_dict(self) -> dict[str, object]:
        """Return the JSON request body."""
        members = [asdict(member) for member in self.members]
        return {"version": self.version, "you": self.recipient.hostname, "members": members}


class _DeliveryState(Enum):
    PENDING = auto()
    SENDING = auto()
    ACKNOWLEDGED = auto()


@dataclass(slots=True)
class _Recipient:
    state: _DeliveryState = _DeliveryState.PENDING
    failures: int = 0
    unexpected_failures: int = 0
    retry_at: float = 0.0
    """The earliest time of the next attempt."""


class MemberListTracker:
    """Holds the current member list, and tracks which instances still have to receive it.

    Args:
        version: The initial version number of the list. It must be higher than any that an earlier load
            balancer process sent.
        rng: Random source for jitter.
    """

    def __init__(self, version: int, rng: random.Random) -> None:
        self._version = version
        self._rng = rng
        self._members: tuple[MemberListEntry, ...] = ()
        self._recipients: dict[str, _Recipient] = {}

    def update(self, members: Sequence[MemberListEntry]) -> None:
        """Set the member list. If it has changed, increase its version and schedule it to be sent to every
        running instance.
        """
        current = tuple(members)
        if current == self._members:
            return
        self._members = current
        self._version += 1
        previous = self._recipients
        self._recipients = {
            member.incarnation: previous.get(member.incarnation, _Recipient())
            for member in current
            if member.incarnation is not None and member.address is not None
        }
        for recipient in self._recipients.values():
            if recipient.state is _DeliveryState.ACKNOWLEDGED:
                recipient.state = _DeliveryState.PENDING

    def take_due_updates(self, now: float) -> list[MemberListUpdate]:
        """Return the member list updates to send now, and mark them as being sent. The caller must pass each
        one to `acknowledge` or `record_failure` afterwards.
        """
        updates = []
        for member in self._members:
            recipient = self._recipients.get(member.incarnation or "")
            if recipient and recipient.state is _DeliveryState.PENDING and recipient.retry_at <= now:
                recipient.state = _DeliveryState.SENDING
                updates.append(MemberListUpdate(member, self._version, self._members))
        return updates

    def next_due_time(self) -> float | None:
        """Return the earliest time at which a member list should be sent, or None if none is waiting to be
        sent.
        """
        times = [
            recipient.retry_at
            for recipient in self._recipients.values()
            if recipient.state is _DeliveryState.PENDING
        ]
        return min(times, default=None)

    def acknowledge(self, update: MemberListUpdate) -> None:
        """Record that a replica has accepted a member list. If the list has changed since, the new one is
        scheduled to be sent.
        """
        if (recipient := self._find_recipient(update)) is not None:
            recipient.failures = 0
            recipient.unexpected_failures = 0
            recipient.retry_at = 0.0
            recipient.state = (
                _DeliveryState.ACKNOWLEDGED if update.version == self._version else _DeliveryState.PENDING
            )

    def record_failure(self, update: MemberListUpdate, now: float, *, is_expected: bool = False) -> int:
        """Record that a member list could not be delivered, and schedule a retry. Return the number of
        that recipient's unexpected failures since its last success, or 0 if this one `is_expected`.
        """
        if (recipient := self._find_recipient(update)) is None:
            return 0
        recipient.failures += 1
        recipient.retry_at = now + jittered_backoff(
            recipient.failures + 1, INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS, self._rng
        )
        recipient.state = _DeliveryState.PENDING

        if is_expected:
            return 0
        recipient.unexpected_failures += 1
        return recipient.unexpected_failures

    def _find_recipient(self, update: MemberListUpdate) -> _Recipient | None:
        """Return the delivery state of the instance that `update` is for, or None if that instance has left
        the pool.
        """
        return self._recipients.get(update.recipient.incarnation or "")
