"""Which instances a standby routes to while it cannot reach the leader."""

import pytest

from loadbalancer.fleet.health.probe.prober import HeartbeatMiss, HeartbeatNotReady, HeartbeatOutcome
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.platform.standby import fallback_discovery
from loadbalancer.platform.standby.fallback_discovery import choose_instances, drop_unreachable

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


async def test_busy_instance_stays_but_unreachable_one_does_not(monkeypatch: pytest.MonkeyPatch) -> None:
    async def is_unreachable(host: str) -> bool:
        return host == "cut off"

    monkeypatch.setattr(fallback_discovery, "is_unreachable", is_unreachable)
    heartbeats = {Instance(ReplicaIdentity(host, 1), host=host): SILENT for host in ("busy", "cut off")}
    assert [one.host for one in await drop_unreachable(list(heartbeats), heartbeats)] == ["busy"]
