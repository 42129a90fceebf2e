"""Which instances a standby routes to while it cannot reach the leader."""

import pytest

from loadbalancer.fleet.health.probe.prober import HeartbeatMiss, HeartbeatNotReady, HeartbeatOutcome
from loadbalancer.fleet.model.instance import Instance, ReplicaIdentity
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.platform.standby.fallback_discovery import choose_instances

SILENT, REFUSED = HeartbeatMiss("late", timed_out=True), HeartbeatMiss("refused", refused=True)


@pytest.mark.parametrize(
    ("old", "new", "other", "chosen"),
    [
        (None, None, None, ["new", "other"]),
        (None, HeartbeatNotReady("503"), ReportedLoad.OVERLOADED, ["old", "other"]),
        (None, REFUSED, ReportedLoad.DRAINING, ["old"]),
        (SILENT, SILENT, None, ["other"]),
        (SILENT, SILENT, REFUSED, ["old"]),
    ],
)
async def test_chooses_usable_instances(
    old: HeartbeatOutcome, new: HeartbeatOutcome, other: HeartbeatOutcome, chosen: list[str]
) -> None:
    heartbeats = {
        Instance(ReplicaIdentity(f"S{number}", number), host=host, port=80): outcome
        for number, host, outcome in ((2, "other", other), (1, "old", old), (1, "new", new))
    }
    assert [one.host for one in choose_instances(heartbeats, {"old:80", "other:80"})] == chosen
