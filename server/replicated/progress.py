"""Compares how far the replicas have got, for `GET /replication` and for a replica that stops. No I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from server.lazy.timestamps import VectorTimestamp, merge_timestamps


@dataclass(frozen=True, slots=True)
class GetProgress:
    """Request for a replica's `Progress`. It changes no replica, so it may cross a simulated partition.

    Args:
        key: Names a value, such as a topic. With a key, the response includes an `Inspection`.
    """

    key: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class GossipEvent:
    """A gossip message that a replica has merged, or that its simulated partition has dropped.

    Args:
        number: The sequence number among the events of that replica.
        time: The Unix time in seconds. A message that is dropped again keeps the time of its first attempt.
        count: The number of updates. Of a merged message, only the new ones count.
        updates: The last few of these updates.
    """

    number: int
    time: float
    sender: str
    recipient: str
    is_dropped: bool
    has_snapshot: bool
    count: int
    updates: list[Any]


@dataclass(frozen=True, slots=True)
class Inspection:
    """The value that a replica holds for one key, and its latest gossip about any key."""

    value: Any
    gossip: list[GossipEvent]


@dataclass(frozen=True, slots=True)
class Progress:
    """A replica's own report of its state.

    Args:
        status: The status that fault injection has given it.
        stage: The value of its `ReplicaStage`.
        replica_timestamp: The updates that it has received.
        value_timestamp: The updates that it has applied.
        folded: The updates of former members that it has applied, and has dropped from both timestamps.
        refusals: The error codes of the latest requests that it has refused, by their `X-Request-Id`.
        inspection: None unless the request has a key.
    """

    status: str
    stage: str
    replica_timestamp: dict[str, int]
    value_timestamp: dict[str, int]
    folded: dict[str, int]
    refusals: dict[str, str] = field(default_factory=dict)
    inspection: Inspection | None = None


def subtract_timestamps(timestamp: VectorTimestamp, other: VectorTimestamp) -> dict[str, int]:
    """Return how many updates of each replica `timestamp` includes and `other` does not."""
    differences = {part: count - other.get(part, 0) for part, count in timestamp.items()}
    return {part: difference for part, difference in differences.items() if difference > 0}


def compare_progress(reports: Mapping[str, Progress]) -> dict[str, dict[str, object]]:
    """Return each replica's report as JSON values, with the updates that it `lacks` and those `pending`.

    A replica lacks the updates that another has applied and that it has not received. An update is pending
    if the replica has received it but cannot apply it yet, usually because it has too few copies.
    """
    applied_anywhere = merge_timestamps(*(report.value_timestamp for report in reports.values()))

    rows: dict[str, dict[str, object]] = {}
    for id, report in reports.items():
        # Replicas drop a former member from their timestamps at different moments. The first to do so
        # must not appear to have lost that member's updates.
        folded = {part: count for part, count in report.folded.items() if part in applied_anywhere}
        received = merge_timestamps(report.replica_timestamp, folded)
        applied = merge_timestamps(report.value_timestamp, folded)

        rows[id] = {
            "status": report.status,
            "stage": report.stage,
            "replica_timestamp": received,
            "value_timestamp": applied,
            "lacks": subtract_timestamps(applied_anywhere, received),
            "pending": subtract_timestamps(received, applied),
            "refusals": report.refusals,
        }
        if report.inspection is not None:
            rows[id] |= asdict(report.inspection)
    return rows


def count_last_copies(own: Progress, others: Iterable[Progress]) -> int:
    """Return how many of the updates that a replica has applied are at none of the `others`."""
    elsewhere: dict[str, int] = {}
    for other in others:
        elsewhere = merge_timestamps(elsewhere, other.replica_timestamp, other.folded)

    applied = merge_timestamps(own.value_timestamp, own.folded)
    return sum(subtract_timestamps(applied, elsewhere).values())
