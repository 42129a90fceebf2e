"""Replica state machine for lazy replication. See Ladin, Liskov, Shrira and Ghemawat, "Providing High
Availability Using Lazy Replication", ACM TOCS 10(4), 1992.

The state machine does no I/O. Its inputs are updates, gossip, membership changes and the time. Most terms
follow the paper:

- A *part* is the numbered sequence of updates that one replica accepted. Vector timestamps have one entry per
  part.
- The *value* is the replicated state, and the *value timestamp* lists the updates that it includes.
- The *log* holds update records, and the *replica timestamp* is the last number of each part in the log.
- A *label* is a vector timestamp of the updates that a client has seen. An update carries it as `prev`, and
  is applied only after those updates.
- A former member's part is *folded* once all members have all of it. It then leaves the log and the
  timestamps, and only its last number is remembered.
- A part is *abandoned* if a label names it but no member knows it. Requests do not wait for its updates.

The algorithm differs from the paper in three ways, each to provide a guarantee that the paper leaves to its
users:

- An update is applied and acknowledged only once `faults` + 1 members have its record. Losing `faults`
  replicas therefore never loses an update that a client has seen.
- The records of a part are applied in sequence, so the value timestamp never includes an unapplied update.
- A replica that is missing updates from `prev` raises `ReplicaBehindError` instead of logging the update, and
  its caller fetches them first. An update is thus validated against everything that its client has seen.
"""

from collections.abc import Mapping
from typing import Any

from server.lazy.deduplication import ExecutedIdTable
from server.lazy.errors import LogFullError, ReplicaBehindError, ReusedIncarnationError
from server.lazy.log import UpdateLog
from server.lazy.messages import ExecutedId, Gossip, StateSnapshot, TimestampRow, UpdateRecord, Value
from server.lazy.timestamp_table import TimestampTable
from server.lazy.timestamps import VectorTimestamp, covers, merge_timestamps

MAX_RECORDS_PER_GOSSIP = 2_000
"""Maximum number of log records from one origin replica in one gossip message."""

MAX_FOLDED_PARTS = 1_000
"""Maximum number of former members whose last sequence number is remembered. The oldest are evicted first."""

MAX_ABANDONED_PARTS = 1_000
"""How many replica ids to remember that a client named but no member knows. The oldest are evicted."""

FOLDED_PARTS_PER_GOSSIP = 64
"""Number of recent former members whose last sequence number each gossip message includes."""


class LazyReplica:
    """The state machine of one replica: its update log, its value, and which updates its peers have.

    Args:
        me: This replica's id, which identifies the updates that it accepts. See `timestamps.part_name`.
        value: The initial replicated state.
        faults: Number of simultaneous replica failures to tolerate.
        keep: Minimum retention of update ids, in seconds.
        limit: Log size at which updates are rejected. The log grows while any member is unreachable.
    """

    def __init__(
        self, me: str, value: Value, *, faults: int = 1, keep: float = 120.0, limit: int = 100_000
    ) -> None:
        self.me = me
        self.value = value
        self.table = TimestampTable(me, faults)
        self.log = UpdateLog()
        self.ids = ExecutedIdTable(keep)
        self.value_timestamp: dict[str, int] = {}
        self.folded: dict[str, int] = {}
        """The last sequence number of each former member whose updates all members have and no longer track.
        """
        self._abandoned_parts: dict[str, None] = {}
        """Replica ids that appeared in a client's label but that no member knows. They are kept apart from
        `folded`, because such an id may belong to a new member that this replica has not heard of yet.
        """
        self.clock = 0
        self._max_log_records = limit
        self._now = 0.0
        """The time in seconds that was most recently passed to `settle`."""
        self._settling: tuple[dict[str, int], dict[str, int]] | None = None
        self._stable: dict[str, int] = {}
        """For each origin replica, the sequence number up to which no concurrent update can still arrive."""

    # Client operations

    def missing(self, label: VectorTimestamp) -> dict[str, int]:
        """Return the entries of a client's label (a vector timestamp) that are not yet applied here."""
        applied = self.value_timestamp
        return {
            part: count
            for part, count in label.items()
            if applied.get(part, 0) < count and not self.is_gone(part)
        }

    def unknown(self, label: VectorTimestamp) -> list[str]:
        """Return the replica ids in a client's label that this replica does not know or has forgotten."""
        known = self.log.ends
        return [
            part for part in label if part not in known and not self.is_gone(part) and part not in self.table
        ]

    def give_up(self, part: str) -> None:
        """Stop waiting for updates from replica `part`, which no member knows.

        This is undone if that replica later appears in the member list or in a log record.
        """
        self._abandoned_parts[part] = None
        while len(self._abandoned_parts) > MAX_ABANDONED_PARTS:
            del self._abandoned_parts[next(iter(self._abandoned_parts))]

    def advance_clock(self, clock: int) -> None:
        """Make the Lamport clock at least `clock`, so that the next update is ordered after that moment."""
        self.clock = max(self.clock, clock)

    def accept(self, update: Any, id: str, prev: VectorTimestamp, now: float) -> ExecutedId:
        """Accept an update from a client. It may be acknowledged once `applied` returns true.

        Args:
            update: A validated update, which every replica must be able to apply.
            id: Call id, or "" if the call is not deduplicated.
            prev: The client's label.
            now: Current time in seconds.

        Returns:
            The update's log position, or that of the original update if this is a retry.

        Raises:
            ReplicaBehindError: The value is missing updates that the client has seen.
            LogFullError: The log has reached its limit.
        """
        if id and (known := self.ids.get(id)) is not None:
            return known
        if missing := self.missing(prev):
            raise ReplicaBehindError(missing)
        if len(self.log) >= self._max_log_records:
            raise LogFullError
        self.clock += 1
        dependencies = {part: count for part, count in prev.items() if not self.is_gone(part)}
        record = UpdateRecord(self.me, self.log.last(self.me) + 1, dependencies, self.clock, id, update)
        self._append_record(record, now)
        self.advance()
        return ExecutedId(id, record.part, record.number, update)

    def applied(self, executed: ExecutedId) -> bool:
        """Whether this replica has applied an update, which implies that `faults` + 1 members have it."""
        return self.value_timestamp.get(executed.part, 0) >= executed.number or executed.part in self.folded

    def waiting(self, part: str) -> list[UpdateRecord]:
        """Return the logged records from one origin replica that are not yet applied, in sequence order."""
        return list(self.log.after(part, self.value_timestamp.get(part, 0)))

    # Gossip

    def row(self) -> TimestampRow:
        """Return a report for the other members that lists which updates this replica has."""
        folded = dict(list(self.folded.items())[-FOLDED_PARTS_PER_GOSSIP:])
        return TimestampRow(self.log.ends, self.table.version, folded)

    def lacking(self, base: VectorTimestamp, forward: VectorTimestamp | None = None) -> dict[str, int]:
        """Return which records a peer lacks, as the last sequence number to send from each origin replica.

        Args:
            base: Vector timestamp of the records that the peer has.
            forward: The highest sequence numbers to relay from other replicas, or None to relay everything.
                This replica's own records are never limited.
        """
        lacking = {}
        for part, last in self.log.ends.items():
            if part != self.me and forward is not None:
                last = min(last, forward.get(part, 0))
            if base.get(part, 0) < last:
                lacking[part] = last
        return lacking

    def gossip(
        self,
        base: VectorTimestamp,
        forward: VectorTimestamp | None = None,
        *,
        whole: bool = False,
        joining: bool = False,
    ) -> Gossip:
        """Build a message with the records that a peer lacks, or a state snapshot if some were truncated.

        Args:
            base: Vector timestamp of the records that the peer has.
            forward: See `lacking`.
            whole: Whether to send a snapshot even if records would suffice.
            joining: Whether the peer is joining. A joining peer gets only records, because it requests its
                own snapshot and a large one takes seconds to build.
        """
        if whole:
            return self._snapshot_gossip()
        records: dict[str, list[UpdateRecord]] = {}
        for part, last in self.lacking(base, forward).items():
            peer_last = base.get(part, 0)
            if peer_last >= self.log.cut_off(part):
                records[part] = self.log.between(
                    part, peer_last, min(last, peer_last + MAX_RECORDS_PER_GOSSIP)
                )
            elif not joining:
                return self._snapshot_gossip()
        return Gossip(self.me, self.row(), records)

    def _snapshot_gossip(self) -> Gossip:
        snapshot = StateSnapshot(
            self.value.dump(), dict(self.value_timestamp), self.clock, *self.ids.applied(self._now)
        )
        records = {part: waiting for part in self.log.parts if (waiting := self.waiting(part))}
        return Gossip(
            self.me, TimestampRow(self.log.ends, self.table.version, dict(self.folded)), records, snapshot
        )

    def receive(self, gossip: Gossip, now: float, *, joining: bool = False) -> None:
        """Merge the records and any snapshot that a peer sent, and apply the updates that are ready.

        Records may be stale or out of order. A message from a non-member is ignored.

        Args:
            now: Current time in seconds.
            joining: Whether to install a snapshot even if it has no new updates.

        Raises:
            ReusedIncarnationError: The sender has updates that this replica once accepted but no longer has.
        """
        if gossip.sender not in self.table or gossip.sender == self.me:
            return
        self.learn(gossip.sender, gossip.row)
        if gossip.snapshot is not None:
            self._install_snapshot(gossip.snapshot, gossip.row, now, joining=joining)
        for part, records in gossip.records.items():
            if part in self.folded or part == self.me:
                continue
            for record in records:
                last = self.log.last(part)
                if record.number > last + 1:
                    break  # Earlier gossip was lost. The sender will retransmit from the gap.
                if record.number == last + 1:
                    self._append_record(record, now)
        self.advance()

    def learn(self, member: str, row: TimestampRow) -> None:
        """Record a member's report of which updates it has.

        Raises:
            ReusedIncarnationError: The member holds updates that this replica once accepted but no longer
                has.
        """
        if row.timestamp.get(self.me, 0) > self.log.last(self.me):
            raise ReusedIncarnationError(
                f"{member} has updates of {self.me} that this replica never accepted"
            )
        live = {part: count for part, count in row.timestamp.items() if part not in self.folded}
        self.table.learn(member, TimestampRow(live, row.version, row.folded), self.log.parts)

    def set_members(self, version: int, staying: Mapping[str, bool], expected: int = 0) -> None:
        """Apply a new member list. See `TimestampTable.set_members` for the arguments."""
        self.table.set_members(version, staying, expected)
        for part in staying:
            self._abandoned_parts.pop(part, None)
        self._settling = None
        self.advance()

    # Logging and applying records

    def _append_record(self, record: UpdateRecord, now: float) -> None:
        """Append a record to the log, register its id for deduplication, and advance the Lamport clock."""
        self._abandoned_parts.pop(record.part, None)
        self.log.append(record)
        self.ids.note(record, now)
        self.advance_clock(record.clock)

    def advance(self) -> None:
        """Apply each logged update once enough members have a copy and its dependencies are applied."""
        has_progressed = True
        while has_progressed:
            has_progressed = False
            for part in self.log.parts:
                safe = self.table.safe(part, self.log.last(part))
                number = self.value_timestamp.get(part, 0)
                while number < safe and (record := self.log.get(part, number + 1)) is not None:
                    if self.missing(record.prev):
                        break
                    number += 1
                    self.value.apply(record.update, record.order, self.ids.apply(record))
                    self.value_timestamp[part] = number
                    has_progressed = True

    def _install_snapshot(
        self, snapshot: StateSnapshot, row: TimestampRow, now: float, *, joining: bool
    ) -> None:
        """Replace the value with a peer's snapshot, then reapply the logged updates that the snapshot lacks.

        The snapshot is ignored if it lacks updates that are no longer in the log. Unless this replica is
        `joining`, a snapshot without new updates is also ignored.
        """
        folded = row.folded
        if any(
            part in row.timestamp and snapshot.timestamp.get(part, 0) < count
            for part, count in self.folded.items()
            if part not in folded
        ):
            return  # The snapshot is missing updates from a part that is already folded here.
        if not (
            joining
            or self.missing(
                {
                    part_id: last_number
                    for part_id, last_number in snapshot.timestamp.items()
                    if part_id not in self.folded
                }
            )
        ):
            return
        ends = self.log.ends
        local_records: list[UpdateRecord] = []
        for part, last in ends.items():
            start = snapshot.timestamp.get(part, 0)
            if part not in folded and last > start:
                if self.log.cut_off(part) > start:
                    return  # The snapshot predates the truncated log, so wait for a newer one.
                local_records += self.log.after(part, start)
        for part, count in folded.items():
            self._remember_folded(part, count)
        self.value.load(snapshot.value)
        self.value_timestamp = {
            part_id: last_number
            for part_id, last_number in snapshot.timestamp.items()
            if part_id not in self.folded
        }
        self.advance_clock(snapshot.clock)
        self.ids.replace(snapshot.ids, snapshot.ages, now)
        self.log.restart(self.value_timestamp)
        for record in local_records:
            self._append_record(record, now)
        self._settling = None
        self.advance()

    def is_gone(self, part: str) -> bool:
        """Whether this replica no longer tracks the updates of replica `part`.

        That is the case for a former member whose updates all members have, and for an id passed to
        `give_up`.
        """
        return part in self.folded or part in self._abandoned_parts

    # Garbage collection

    def settle(self, now: float) -> None:
        """Discard the log records, update ids, tombstones and former members that no member still needs."""
        self._now = now
        everywhere = self.table.everywhere(self.value_timestamp)
        for part in self.log.parts:
            self.log.cut(part, everywhere.get(part, 0))
        self._settle_value(everywhere)
        # Ids are kept until stable, because another member may have accepted the same call concurrently.
        self.ids.expire(now, lambda part, number: self._stable.get(part, 0) >= number)
        if self.table.agreed():
            for part in self.log.parts:
                self._fold(part)

    def _settle_value(self, everywhere: dict[str, int]) -> None:
        """Determine which updates are stable, and let the value discard its metadata for them.

        An update U is stable when no update that is concurrent with U can still arrive. A member can accept
        such an update only before it receives U. So once all members have U, no new ones are created, and U
        is stable as soon as this replica has applied everything that the members had at that time.
        """
        if self._settling is not None and not self.missing(self._settling[1]):
            self._stable = self._settling[0]
            self.value.settle(self._stable)
            self._settling = None
        if self._settling is None and self.table.agreed():
            self._settling = ({**self.folded, **everywhere}, self.table.anywhere(self.log.ends))

    def _fold(self, part: str) -> None:
        """Stop tracking a former member's updates once all members have them, keeping only their count."""
        count = self.log.last(part)
        if part in self.table or self.value_timestamp.get(part, 0) != count:
            return
        if self.table.complete(part, count):
            self._remember_folded(part, count)

    def _remember_folded(self, part: str, count: int) -> None:
        self.folded[part] = count
        self.log.drop(part)
        self.value_timestamp.pop(part, None)
        self.table.forget(part)
        while len(self.folded) > MAX_FOLDED_PARTS:
            del self.folded[next(iter(self.folded))]

    def label(self, prev: VectorTimestamp) -> dict[str, int]:
        """Return the vector timestamp for the client's next request: `prev` plus all applied updates."""
        known = {part: count for part, count in prev.items() if not self.is_gone(part)}
        return merge_timestamps(known, self.value_timestamp)

    def has(self, label: VectorTimestamp) -> bool:
        """Whether this replica has applied every update in a client's label (a vector timestamp)."""
        return covers(self.value_timestamp, label) or not self.missing(label)
