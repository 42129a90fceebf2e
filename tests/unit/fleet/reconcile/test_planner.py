"""The actions that the reconciler plans for a set of replicas."""

import random

import pytest

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.instance import Instance, InstancePhase, ReplicaIdentity
from loadbalancer.fleet.model.replica import MembershipState, Replica
from loadbalancer.fleet.reconcile.planner import MAX_CONCURRENT_STARTS, ActionKind, plan_actions
from loadbalancer.fleet.rules.health.busy_detection import ProbeHistory
from loadbalancer.fleet.rules.timing import FleetTiming, RestartBackoff
from tests.support.error_assertions import assert_mentions
from tests.support.fleet.fakes import run


def make_replica(
    number: int, *phases: str, standing: MembershipState = MembershipState.MEMBER, wants: int = 1
) -> Replica:
    """Make a replica whose instances are written as `PHASE VERSION`, with what is odd of them after that."""
    result = Replica(
        ReplicaIdentity(f"S{number}", number),
        ServiceVersion(number=wants),
        RestartBackoff(FleetTiming(), random.Random(1)),
        standing,
    )
    for text in phases:
        phase, version, *odd = text.split()
        instance = Instance(
            result.identity, ServiceVersion(number=int(version)), phase=InstancePhase(phase), id="x"
        )
        if "dead" in odd:
            instance.failure = BackendError("killed by SIGKILL")
        if "silent" in odd:
            instance.health.probe_history = ProbeHistory(3, reason="no heartbeat within 1 s")
        result.instances.append(instance)
    return result


Step = tuple[ActionKind, str, int]
"""An action, with the hostname and the version that it applies to."""


def plan_steps(*replicas: Replica, now: float = 0.0, copies_state: bool = False) -> list[Step]:
    steps = []
    for action in plan_actions(replicas, now, FleetTiming(), copies_state=copies_state):
        assert action.reason
        version = action.instance.version if action.instance else action.replica.target
        steps.append((action.kind, action.replica.hostname, version.number))
    return steps


def assert_steps(make: object, *expected: Step) -> None:
    """Compare the plan for some replicas, which a function makes in an event loop."""

    async def body() -> None:
        assert plan_steps(*make()) == list(expected)  # type: ignore[operator]

    run(body())


def test_converged_replicas_need_no_action() -> None:
    assert_steps(
        lambda: [
            make_replica(1, "serving 1"),
            make_replica(2, "starting 1"),
            make_replica(3, "serving 1", "ending 1"),
        ]
    )


def test_starts_missing_instance() -> None:
    assert_steps(lambda: [make_replica(1)], (ActionKind.START, "S1", 1))


def test_gives_up_dead_instance_before_replacing() -> None:
    assert_steps(lambda: [make_replica(1, "serving 1 dead")], (ActionKind.FAIL, "S1", 1))


def test_action_is_logged_with_its_reason() -> None:
    async def body() -> None:
        (action,) = plan_actions([make_replica(1, "serving 1 dead")], 0.0, FleetTiming())
        assert action.reason == "killed by SIGKILL"
        assert_mentions(str(action), ActionKind.FAIL, "S1", "killed by SIGKILL")

    run(body())


def test_starts_then_promotes_successor() -> None:
    assert_steps(lambda: [make_replica(1, "serving 1", wants=2)], (ActionKind.START, "S1", 2))
    assert_steps(lambda: [make_replica(1, "serving 1", "starting 2", wants=2)])
    assert_steps(lambda: [make_replica(1, "serving 1", "ready 2", wants=2)], (ActionKind.PROMOTE, "S1", 2))


def test_stops_unwanted_successor() -> None:
    assert_steps(lambda: [make_replica(1, "serving 1", "starting 2")], (ActionKind.STOP, "S1", 2))


def test_starts_down_replicas_first_within_limit() -> None:
    async def body() -> None:
        many = [make_replica(number, "serving 1", wants=2) for number in range(1, 30)]
        steps = plan_steps(*many, make_replica(30))
        assert steps[0] == (ActionKind.START, "S30", 1)
        assert len(steps) == MAX_CONCURRENT_STARTS

    run(body())


def test_respects_backoff() -> None:
    async def body() -> None:
        waiting = make_replica(1)
        waiting.next_start_at = 5.0
        assert plan_steps(waiting, now=4.9) == []
        assert plan_steps(waiting, now=5.0) == [(ActionKind.START, "S1", 1)]

    run(body())


def test_promotes_joining_replicas_together() -> None:
    async def body() -> None:
        joining = (make_replica(1, "ready 1"), make_replica(2, "starting 1"))
        for member in joining:
            member.membership = MembershipState.JOINING
        assert plan_steps(*joining) == []
        joining[1].instances[0].phase = InstancePhase.READY
        assert plan_steps(*joining) == []
        for member in joining:
            member.membership = MembershipState.MEMBER
        assert plan_steps(*joining) == [(ActionKind.PROMOTE, f"S{n}", 1) for n in (1, 2)]

    run(body())


@pytest.mark.parametrize(
    ("standing", "phases", "expected"),
    [
        (
            MembershipState.LEAVING,
            ("serving 1", "starting 2"),
            [(ActionKind.STOP, "S1", 1), (ActionKind.STOP, "S1", 2)],
        ),
        (MembershipState.LEAVING, ("ending 1",), []),
        (MembershipState.LEAVING, (), [(ActionKind.REMOVE, "S1", 1)]),
        (MembershipState.STAYING, ("serving 1", "starting 2"), [(ActionKind.STOP, "S1", 2)]),
        (MembershipState.STAYING, ("serving 1",), [(ActionKind.REMOVE, "S1", 1)]),
        (MembershipState.STAYING, ("ending 1",), []),
    ],
)
def test_leaving_and_retained_replicas(
    standing: MembershipState, phases: tuple[str, ...], expected: list[Step]
) -> None:
    async def body() -> None:
        steps = plan_steps(make_replica(1, *phases, standing=standing))
        assert steps == expected

    run(body())


def test_gives_up_one_first_when_all_checks_fail() -> None:
    async def body() -> None:
        first, *others = [make_replica(number, "serving 1 silent") for number in (1, 2, 3)]
        steps = plan_steps(first, *others)
        assert steps[0] == (ActionKind.FAIL, "S1", 1)
        assert_mentions(
            plan_actions([first, *others], 0.0, FleetTiming())[0].reason, "3", "no heartbeat within 1 s"
        )
        assert [act for act, _, _ in steps[1:]] == [ActionKind.DEFER, ActionKind.DEFER]
        first.instances.clear()
        first.down_count, first.next_start_at = 1, 99.0
        assert [act for act, _, _ in plan_steps(first, *others)] == [ActionKind.DEFER, ActionKind.DEFER]
        first.instances.append(Instance(first.identity, first.target, phase=InstancePhase.SERVING, id="y"))
        first.down_count = 0
        assert [act for act, _, _ in plan_steps(first, *others)] == [ActionKind.FAIL, ActionKind.FAIL]

    run(body())


def test_gives_up_stateful_replicas_one_at_a_time() -> None:
    async def body() -> None:
        replicas = [
            make_replica(1, "serving 1 silent"),
            make_replica(2, "serving 1 silent"),
            make_replica(3, "serving 1"),
        ]
        steps = plan_steps(*replicas, copies_state=True)
        assert [act for act, _, _ in steps] == [ActionKind.FAIL, ActionKind.DEFER]

    run(body())
