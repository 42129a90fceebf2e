"""The load balancer in virtual time: random schedules, and injected bugs that the checks must find."""

import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from analysis.__main__ import commands
from analysis.product_simulation.run import simulate
from analysis.product_simulation.schedule import (
    STEP_KINDS,
    Schedule,
    format_steps,
    generate_schedule,
    parse_steps,
)
from analysis.product_simulation.search import search, shrink
from loadbalancer.fleet.member_list_announcer import MemberListAnnouncer
from loadbalancer.fleet.model.replica import MembershipState, Replica
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.reconcile import reconciler
from loadbalancer.fleet.reconcile.instance_stopper import InstanceStopper
from loadbalancer.fleet.replica_manager import ReplicaManager
from loadbalancer.fleet.rules.autoscale_policy import AutoscalePolicy
from loadbalancer.fleet.rules.timing import RestartBackoff
from loadbalancer.fleet.state.store import StateStore
from loadbalancer.proxy.core import forwarding
from loadbalancer.routing.policies import ConsistentHash
from loadbalancer.routing.upstream import Upstream
from loadbalancer.snapshot_publisher import SnapshotPublisher
from tests.support.fuzzing import EXAMPLES, FUZZ_FACTOR

LENGTH = 20

Patch = pytest.MonkeyPatch


@pytest.mark.slow
def test_invariants_hold_in_random_schedules() -> None:
    first = 0 if FUZZ_FACTOR == 1 else 1_000_000
    result = search(range(first, first + EXAMPLES), LENGTH, workers=1)
    assert result.first is None, f"seed {result.first.schedule.seed}: {shrink(result.first)}"
    assert set(result.kinds) == set(STEP_KINDS), "a kind of step is never tried"
    if FUZZ_FACTOR > 1:
        assert set(result.statuses) == {0, 200, 500, 502, 503, 504}, "an outcome of requests is never tried"
    assert result.statuses[200] > sum(result.statuses.values()) / 2


def find_violations_during_engine_outage() -> list[str]:
    """Crash a replica, and start an engine outage at each moment around the removal of its container."""
    result = []
    for moment in range(960, 1010, 10):
        steps = parse_steps(["0.5 die 0", f"{moment / 1000} engine-away 7", "9 resume"])
        result.append(simulate(Schedule(0, "round-robin", 1, 0, steps)).violation)
    return [violation for violation in result if violation]


def test_removes_dead_container_despite_engine_outage() -> None:
    assert find_violations_during_engine_outage() == []


# Injected bugs


async def noop(*_: Any, **__: Any) -> None:
    """Do nothing."""


def leave_dead_replicas_in_rotation(patch: Patch) -> None:
    def had(replicas: Sequence[Replica]) -> list[Upstream]:
        return [
            instance.upstream for replica in replicas for instance in replica.instances if instance.upstream
        ]

    patch.setattr(reconciler, "_describe_rotation", had)


def retry_every_request(patch: Patch) -> None:
    patch.setattr(forwarding, "can_retry", lambda *_, **__: True)


def leak_old_instances(patch: Patch) -> None:
    patch.setattr(InstanceStopper, "_stop", noop)


def leak_in_flight_counts(patch: Patch) -> None:
    patch.setattr(Upstream, "release", lambda self: None)


def keep_replicas_of_a_failed_add(patch: Patch) -> None:
    drain = ReplicaSet.drain

    def only_members(self: ReplicaSet, replica: Replica, *, keep: bool = False) -> None:
        if replica.membership is not MembershipState.JOINING:
            drain(self, replica, keep=keep)

    patch.setattr(ReplicaSet, "drain", only_members)


def announce_members_once(patch: Patch) -> None:
    patch.setattr(MemberListAnnouncer, "notify_changed", lambda self: None)


def use_infinite_backoff(patch: Patch) -> None:
    patch.setattr(RestartBackoff, "next_delay", lambda self: 1e6)


def ignore_load_limit(patch: Patch) -> None:
    patch.setattr(
        ConsistentHash,
        "pick",
        lambda self, key, tried=(): next(
            (upstream for upstream in self._by_number.values() if upstream not in tried), None
        ),
    )


def stop_without_draining(patch: Patch) -> None:
    patch.setattr(InstanceStopper, "_drain", noop)


def never_shrink(patch: Patch) -> None:
    resize = ReplicaManager.resize

    async def grow(self: ReplicaManager, n: int, sampled: int) -> int:
        return await resize(self, max(n, sampled), sampled)

    patch.setattr(ReplicaManager, "resize", grow)


def ignore_scaling_limits(patch: Patch) -> None:
    patch.setattr(AutoscalePolicy, "_clamp", lambda self, sample, wanted, reason: (wanted + 9, reason))


def skip_persistence(patch: Patch) -> None:
    patch.setattr(StateStore, "_persist", noop)


def refuse_requests_for_a_sleeping_service(patch: Patch) -> None:
    patch.setattr(SnapshotPublisher, "mark_asleep", lambda self: None)


SHALLOW_BUGS = (ignore_load_limit, leave_dead_replicas_in_rotation, refuse_requests_for_a_sleeping_service)

DEEP_BUGS = (
    never_shrink,
    ignore_scaling_limits,
    skip_persistence,
    retry_every_request,
    leak_old_instances,
    leak_in_flight_counts,
    keep_replicas_of_a_failed_add,
    announce_members_once,
    use_infinite_backoff,
    stop_without_draining,
)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    "defect", [*SHALLOW_BUGS, *(pytest.param(defect, marks=pytest.mark.long) for defect in DEEP_BUGS)]
)
def test_search_catches_and_shrinks_injected_bug(defect: Callable[[Patch], None], monkeypatch: Patch) -> None:
    defect(monkeypatch)
    result = search(range(200), LENGTH, workers=1)
    assert result.first is not None
    shortest = shrink(result.first, tries=20)
    assert shortest.violation
    assert len(shortest.schedule.steps) <= 6


# Reproducibility


DIGESTS = """
import hashlib
from analysis.product_simulation.run import simulate
from analysis.product_simulation.schedule import generate_schedule
for seed in range(3):
    print(hashlib.sha256("\\n".join(simulate(generate_schedule(seed)).log).encode()).hexdigest())
"""


@pytest.mark.slow
def test_seed_is_deterministic_across_processes() -> None:
    here = [
        hashlib.sha256("\n".join(simulate(generate_schedule(seed)).log).encode()).hexdigest()
        for seed in range(3)
    ]
    environ = {**os.environ, "PYTHONHASHSEED": "1"}
    done = subprocess.run([sys.executable, "-c", DIGESTS], env=environ, capture_output=True, text=True)
    assert done.stdout.split() == here, done.stderr
    assert len(set(here)) == 3


def test_schedule_round_trip() -> None:
    for seed in range(50):
        steps = generate_schedule(seed).steps
        assert parse_steps(format_steps(steps).splitlines()) == steps


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("add 1", "SECONDS KIND NUMBER"),
        ("1", "SECONDS KIND NUMBER"),
        ("1 explode", "add, remove,"),
        ("1 add", "add, remove,"),
        ("-1 add 1", "-1"),
        ("nan add 1", "nan"),
        ("1 add 1001", "1,000"),
    ],
)
def test_invalid_step_error_names_line(line: str, value: str) -> None:
    with pytest.raises(ValueError, match=f"line 2: .*{value}"):
        parse_steps(["0 recover", line])


# The command


def command(*argv: str) -> Any:
    return CliRunner().invoke(commands, ["product-simulation", *argv])


@pytest.mark.slow
def test_command_replays_seed_and_schedule(tmp_path: Path) -> None:
    assert command("--seed", "3").exit_code == 0
    steps = tmp_path / "steps"
    steps.write_text("1 die 0\n2 requests 2\n")
    report = json.loads(command("--seed", "3", "--schedule", str(steps), "--json").stdout)
    assert report["outcome"]["violation"] == ""
    assert any("SIGKILL" in line for line in report["outcome"]["log"])
    steps.write_text("1 explode\n")
    done = command("--schedule", str(steps))
    assert (done.exit_code, "line 1: '1 explode'" in done.stderr) == (2, True)


def test_command_prints_violating_schedule(monkeypatch: Patch, tmp_path: Path) -> None:
    leak_in_flight_counts(monkeypatch)
    result = search(range(100), LENGTH, workers=1).first
    assert result is not None
    seed = str(result.schedule.seed)
    done = command("--seed", seed)
    assert done.exit_code == 1
    assert result.violation in done.stdout
    steps = tmp_path / "steps"
    shortest = format_steps(shrink(result).schedule.steps)
    assert shortest in done.stdout
    steps.write_text(shortest)
    assert command("--seed", seed, "--schedule", str(steps)).exit_code == 1
