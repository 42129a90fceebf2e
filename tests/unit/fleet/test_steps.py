"""What the fleet does next, as printed plans."""

import random

import pytest

from loadbalancer.errors import BackendError
from loadbalancer.fleet.backends.base import Instance, Phase, ReplicaSpec
from loadbalancer.fleet.replica import Replica, Standing
from loadbalancer.fleet.silence import Signs
from loadbalancer.fleet.steps import MOST_STARTS, next_steps
from loadbalancer.fleet.timing import Backoff, Timing
from loadbalancer.service.version import Version
from tests.unit.fleet.fakes import run


def replica(number: int, *phases: str, standing: Standing = Standing.MEMBER, wants: int = 1) -> Replica:
    """Make a replica whose instances are written as `PHASE VERSION`, with what is odd of them after that."""
    one = Replica(
        ReplicaSpec(f"S{number}", number),
        Version(number=wants),
        Backoff(Timing(), random.Random(1)),
        standing,
    )
    for text in phases:
        phase, version, *odd = text.split()
        instance = Instance(one.spec, Version(number=int(version)), phase=Phase(phase), id="x")
        if "dead" in odd:
            instance.failure = BackendError("killed by SIGKILL")
        if "silent" in odd:
            instance.signs = Signs(3, reason="no heartbeat within 1 s")
        one.instances.append(instance)
    return one


def printed(*replicas: Replica, now: float = 0.0, copies_state: bool = False) -> list[str]:
    return [str(action) for action in next_steps(replicas, now, Timing(), copies_state=copies_state)]


def check(make: object, *expected: str) -> None:
    """Compare the plan for some replicas, which a function makes in an event loop."""

    async def body() -> None:
        assert printed(*make()) == list(expected)  # type: ignore[operator]

    run(body())


def test_what_is_as_it_should_be_is_left_alone() -> None:
    check(lambda: [replica(1, "serving 1"), replica(2, "starting 1"), replica(3, "serving 1", "ending 1")])


def test_what_is_missing_is_started() -> None:
    check(lambda: [replica(1)], "start S1 (version 1): it has no instance")


def test_a_death_is_told_before_the_replacement_starts() -> None:
    check(lambda: [replica(1, "serving 1 dead")], "give up S1 (version 1): killed by SIGKILL")


def test_a_successor_starts_beside_the_living_instance_and_then_takes_over() -> None:
    check(lambda: [replica(1, "serving 1", wants=2)], "start S1 (version 2): another one is wanted")
    check(lambda: [replica(1, "serving 1", "starting 2", wants=2)])
    check(lambda: [replica(1, "serving 1", "ready 2", wants=2)], "promote S1 (version 2): it is ready")


def test_an_order_that_was_taken_back_ends_the_successor() -> None:
    check(lambda: [replica(1, "serving 1", "starting 2")], "end S1 (version 2): another one is wanted")


def test_whoever_serves_nobody_starts_first_and_no_more_than_a_few_start_at_once() -> None:
    async def body() -> None:
        many = [replica(number, "serving 1", wants=2) for number in range(1, 30)]
        plans = printed(*many, replica(30))
        assert plans[0] == "start S30 (version 1): it has no instance"
        assert len(plans) == MOST_STARTS

    run(body())


def test_a_pause_between_starts_is_kept() -> None:
    async def body() -> None:
        waiting = replica(1)
        waiting.not_before = 5.0
        assert printed(waiting, now=4.9) == []
        assert printed(waiting, now=5.0) == ["start S1 (version 1): it has no instance"]

    run(body())


def test_newcomers_enter_together() -> None:
    async def body() -> None:
        party = (replica(1, "ready 1"), replica(2, "starting 1"))
        for one in party:
            one.standing = Standing.JOINING
        assert printed(*party) == []
        party[1].instances[0].phase = Phase.READY
        assert printed(*party) == []
        for one in party:
            one.standing = Standing.MEMBER
        assert printed(*party) == [f"promote S{n} (version 1): it is ready" for n in (1, 2)]

    run(body())


@pytest.mark.parametrize(
    ("standing", "phases", "expected"),
    [
        (Standing.LEAVING, ("serving 1", "starting 2"), ["end S1 (version 1)", "end S1 (version 2)"]),
        (Standing.LEAVING, ("ending 1",), []),
        (Standing.LEAVING, (), ["forget S1 (version 1)"]),
        (Standing.STAYING, ("serving 1", "starting 2"), ["end S1 (version 2)"]),
        (Standing.STAYING, ("serving 1",), ["forget S1 (version 1)"]),
        (Standing.STAYING, ("ending 1",), []),
    ],
)
def test_who_leaves(standing: Standing, phases: tuple[str, ...], expected: list[str]) -> None:
    async def body() -> None:
        plans = printed(replica(1, *phases, standing=standing))
        assert [one.partition(":")[0] for one in plans] == expected

    run(body())


def test_when_all_miss_heartbeats_one_is_given_up_until_it_is_up_again() -> None:
    async def body() -> None:
        first, *others = [replica(number, "serving 1 silent") for number in (1, 2, 3)]
        plans = printed(first, *others)
        assert plans[0].startswith("give up S1 (version 1): missed 3 heartbeats in a row")
        assert [one.split(" ")[0] for one in plans[1:]] == ["spare", "spare"]
        first.instances.clear()
        first.replaced_first, first.not_before = True, 99.0
        assert [one.split(" ")[0] for one in printed(first, *others)] == ["spare", "spare"]
        first.instances.append(Instance(first.spec, first.target, phase=Phase.SERVING, id="y"))
        first.replaced_first = False
        assert [one.split(" ")[0] for one in printed(first, *others)] == ["give", "give"]

    run(body())


def test_copies_of_a_state_are_given_up_one_after_the_other() -> None:
    async def body() -> None:
        replicas = [replica(1, "serving 1 silent"), replica(2, "serving 1 silent"), replica(3, "serving 1")]
        plans = printed(*replicas, copies_state=True)
        assert [one.split(" ")[0] for one in plans] == ["give", "spare"]

    run(body())
