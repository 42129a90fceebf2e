"""Concurrent commands choose and refuse as they would one after another, and hold up nothing else."""

import asyncio
from collections import defaultdict, deque
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from structlog.testing import capture_logs

from loadbalancer.admin.idempotency import IdempotencyCache
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import WEB, ProcessSpec, ServiceSpec
from loadbalancer.errors import BackendError, LoadBalancerError, ShuttingDownError
from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.fleet.rules.autoscale_policy import AutoscaleOptions
from loadbalancer.platform.playground.reset import reset_sample
from tests.support.fleet.fakes import (
    FakeBackend,
    advance_time,
    now,
    run,
    running_fleet,
    upstream_names,
    wait_until,
)

ORIGINALS = ["Server-1", "Server-2", "Server-3"]
WITH_WORKERS = ServiceSpec(processes=(ProcessSpec(name="worker", command="work", replicas=2),))


class ScriptedBackend(FakeBackend):
    """`starts` has the extra seconds of a hostname's next starts, and whether each of them fails."""

    def __init__(self, **starts):
        super().__init__()
        self.starts = defaultdict(deque, {hostname: deque([start]) for hostname, start in starts.items()})

    async def start(self, instance):
        script = self.starts[instance.identity.hostname]
        seconds, fails = script.popleft() if script else (0, False)
        await advance_time(seconds)
        if fails:
            raise BackendError("no memory", code=ErrorCode.REPLICA_START_FAILED)
        await super().start(instance)


async def submit(command):
    """Return the task of a command, once that has arrived."""
    task = asyncio.create_task(command)
    await advance_time(0.01)
    return task


# A sequential model

CAPACITY = 6
NAMES = [*ORIGINALS, "a", "A", "b", "c", "d"]


@dataclass
class Model:
    """Runs one command at a time. Each method returns the code of its error, or None."""

    members: dict = field(default_factory=lambda: {name: index + 1 for index, name in enumerate(ORIGINALS)})
    """The ring number of each member, from the oldest to the newest."""

    def add(self, starts, backend):
        if {name.lower() for name in starts} & {name.lower() for name in self.members}:
            return ErrorCode.HOSTNAME_IN_USE
        if len(self.members) + len(starts) > CAPACITY:
            return ErrorCode.CAPACITY_EXCEEDED

        for name, start in starts.items():
            backend.starts[name].append(start)
        if any(fails for _, fails in starts.values()):
            return ErrorCode.REPLICA_START_FAILED

        free = sorted({*range(1, CAPACITY + 1)} - {*self.members.values()})
        self.members.update(zip(starts, free, strict=False))
        return None

    def remove(self, n, names):
        if not set(names) <= self.members.keys():
            return ErrorCode.UNKNOWN_REPLICA
        if n > len(self.members):
            return ErrorCode.NOT_ENOUGH_REPLICAS

        for name in names:
            del self.members[name]
        for _ in range(n - len(names)):
            self.members.popitem()
        return None

    def restart(self, name, backend):
        if name not in self.members:
            return ErrorCode.UNKNOWN_REPLICA
        backend.starts[name].append((1, False))
        return None


names = st.sampled_from(NAMES)
starts = st.tuples(st.sampled_from([0.01, 0.5, 5]), st.sampled_from([False, False, True]))
additions = st.tuples(
    st.just("add"),
    st.lists(st.tuples(names, starts), min_size=1, max_size=3, unique_by=lambda new: new[0].lower()).map(
        dict
    ),
)
removals = st.tuples(st.just("rm"), st.integers(0, 2), st.lists(names, max_size=2, unique=True)).filter(
    lambda removal: removal[1] or removal[2]
)
commands = st.one_of(additions, removals, st.tuples(st.just("restart"), names))
pauses = st.sampled_from([0, 0, 0.001, 0.3, 2])


@given(st.lists(st.tuples(commands, pauses), min_size=4, max_size=12), st.sampled_from([0.01, 1.0]))
def test_concurrent_commands_match_a_sequential_model(steps, stop_seconds):
    async def get_code(command):
        try:
            await command
        except LoadBalancerError as error:
            return error.code
        return None

    async def main():
        backend, model = ScriptedBackend(), Model()
        backend.stop_time = stop_seconds
        async with running_fleet(backend, capacity=CAPACITY) as (pool, _):
            served = []
            pool.replica_set.on_change.append(lambda: served.append(len(pool.snapshot.upstreams)))

            tasks, expected, sizes = [], [], [len(model.members)]
            for step, pause in steps:
                match step:
                    case "add", new:
                        expected.append(model.add(new, backend))
                        command = pool.add(len(new), list(new))
                    case "rm", unnamed, named:
                        expected.append(model.remove(unnamed + len(named), named))
                        command = pool.remove(unnamed + len(named), named)
                    case "restart", name:
                        expected.append(model.restart(name, backend))
                        command = pool.restart(name)
                sizes.append(len(model.members))
                tasks.append(asyncio.create_task(get_code(command)))
                await advance_time(pause)

            assert await asyncio.gather(*tasks) == expected
            assert sorted(await pool.members()) == sorted(upstream_names(pool)) == sorted(model.members)
            assert min(served, default=CAPACITY) >= min(sizes)

            # An addition gets its numbers before it is known whether the one beside it fails.
            if ErrorCode.REPLICA_START_FAILED not in expected:
                assert {new.hostname: new.number for new in pool.snapshot.upstreams} == model.members

    run(main())


# Commands that wait


@pytest.mark.virtual_time
async def test_additions_and_removals_in_turn_each_report_their_own_outcome():
    async with running_fleet(FakeBackend()) as (pool, _):
        replies = await asyncio.gather(*(change(1) for change in [pool.add, pool.remove] * 25))

        assert [len(members) for members in replies] == [4, 3] * 25
        assert upstream_names(pool) == ORIGINALS


@pytest.mark.parametrize(("capacity", "name"), [(100, "SLOW"), (4, "other")], ids=["name", "capacity"])
@pytest.mark.virtual_time
async def test_addition_gets_what_a_failed_one_had_reserved(capacity, name):
    async with running_fleet(ScriptedBackend(slow=(5, True)), capacity=capacity) as (pool, _):
        failing = await submit(pool.add(1, ["slow"]))

        assert await pool.add(1, [name]) == [*ORIGINALS, name]
        assert isinstance(failing.exception(), BackendError)


@pytest.mark.virtual_time
async def test_scale_counts_the_earlier_commands_and_not_the_later_ones():
    async with running_fleet(FakeBackend()) as (pool, _):
        _, (web,), members = await asyncio.gather(pool.add(2), pool.scale(WEB, 4), pool.add(1))

        assert (web["desired"], len(members)) == (4, 5)


@pytest.mark.parametrize("is_awaited", [True, False], ids=["apply", "control loop"])
@pytest.mark.virtual_time
async def test_configured_count_includes_an_earlier_addition(is_awaited):
    async with running_fleet(ScriptedBackend(slow=(5, False))) as (pool, _):
        adding = await submit(pool.add(1, ["slow"]))
        pool.replica_set.options = replace(pool.replica_set.options, replicas=5)
        await (pool.replica_count.update_after_scaling() if is_awaited else pool.follow_versions())
        await adding
        await advance_time(0.5)

        assert upstream_names(pool) == [*ORIGINALS, "slow", "Server-4"]


@pytest.mark.virtual_time
async def test_restart_waits_for_the_addition_that_has_generated_its_hostname():
    async with running_fleet(FakeBackend()) as (pool, recorder):
        await submit(pool.add(1))
        hostname = recorder.hostnames_for("starting")[-1]
        await pool.restart(hostname)

        assert recorder.hostnames_for("replaced") == [hostname]


@pytest.mark.virtual_time
async def test_worker_commands_keep_their_order():
    async with running_fleet(FakeBackend(), spec=WITH_WORKERS, min_uptime=1) as (pool, recorder):
        await advance_time(2)
        await asyncio.gather(pool.scale("worker", 0), pool.scale("worker", 3), pool.restart("worker-3"))

        assert [worker.hostname for worker in pool.replica_set.workers] == [f"worker-{n}" for n in (1, 2, 3)]
        assert recorder.hostnames_for("replaced") == ["worker-3"]


@pytest.mark.virtual_time
async def test_playground_reset_is_one_command():
    async with running_fleet(FakeBackend()) as (pool, _):
        controller = SimpleNamespace(pool=pool, sampler=mock.Mock())
        await pool.remove(1, ["Server-2"])
        await asyncio.gather(pool.add(1, ["before"]), reset_sample(controller), pool.add(1, ["after"]))

        assert upstream_names(pool) == [*ORIGINALS, "after"]


@pytest.mark.virtual_time
async def test_only_a_waiting_command_is_withdrawn_when_its_client_leaves():
    async with running_fleet(ScriptedBackend(slow=(5, False))) as (pool, _):
        with capture_logs() as logs:
            commands = [pool.add(1, ["slow"]), pool.remove(1), pool.scale(WEB, 1), pool.add(1)]
            for task in reversed([await submit(command) for command in commands]):
                task.cancel()

            # A withdrawn command holds up no later one.
            assert await pool.add(1, ["quick"]) == [*ORIGINALS, "quick"]

        codes = [line["code"] for line in logs]
        assert codes.count(LogCode.CHANGE_WITHDRAWN) == 3
        await advance_time(10)
        assert await pool.members() == [*ORIGINALS, "slow", "quick"]


@pytest.mark.parametrize(
    ("leaves_at", "retries_at", "removed"),
    [(1, None, 0), (1, 0.5, 1), (1, 1, 1), (1, 2, 1), (1, 20, 1), (5.5, None, 1), (5.5, 20, 1)],
)
@pytest.mark.virtual_time
async def test_command_with_a_key_runs_once_unless_all_its_clients_leave_before_its_turn(
    leaves_at, retries_at, removed
):
    backend, cache = ScriptedBackend(slow=(5, False)), IdempotencyCache()
    backend.stop_time = 2
    async with running_fleet(backend) as (pool, _):
        remove = mock.Mock(side_effect=lambda: pool.remove(1))

        async def send(delay):
            await advance_time(delay)
            return await cache.run_once("key", b"rm", remove)

        await submit(pool.add(1, ["slow"]))
        first = asyncio.create_task(send(0))
        retry = asyncio.create_task(send(retries_at)) if retries_at not in (None, leaves_at) else None
        await advance_time(leaves_at)
        first.cancel()
        if retries_at == leaves_at:
            retry = asyncio.create_task(cache.run_once("key", b"rm", remove))
        await advance_time(30)

        assert len(await pool.members()) == 4 - removed
        assert retry is None or retry.result() == ORIGINALS

        # An attempt that is still connected keeps the command's place.
        if retry and retries_at < leaves_at:
            assert remove.call_count == 1


@pytest.mark.virtual_time
async def test_shutdown_refuses_the_waiting_commands():
    async with running_fleet(ScriptedBackend(slow=(50, False))) as (pool, _):
        commands = [pool.add(1, ["slow"]), pool.remove(1), pool.scale(WEB, 3), pool.restart("Server-1")]
        tasks = [await submit(command) for command in commands]
        stopped_at = now()

    assert now() - stopped_at < 1
    assert {type(task.exception()) for task in tasks} == {ShuttingDownError}


# What does not wait


@pytest.mark.parametrize("pause", [0, 0.01])
@pytest.mark.virtual_time
async def test_additions_start_side_by_side_up_to_the_limit(pause):
    backend = FakeBackend(start_time=1.0)
    async with running_fleet(backend, capacity=13) as (pool, _):
        tasks = []
        for _ in range(10):
            tasks.append(asyncio.create_task(pool.add(1)))
            await advance_time(pause)
        await asyncio.gather(*tasks)

        assert backend.max_concurrent_starts == 10


@pytest.mark.virtual_time
async def test_removals_drain_side_by_side():
    async with running_fleet(FakeBackend()) as (pool, _):
        pool.snapshot.upstreams[2].acquire()
        draining = await submit(pool.remove(1))

        assert await pool.remove(1) == ["Server-1"]
        assert not draining.done()


@pytest.mark.virtual_time
async def test_slow_addition_delays_no_restart_and_no_other_process_type():
    async with running_fleet(ScriptedBackend(slow=(20, False)), spec=WITH_WORKERS) as (pool, _):
        adding = await submit(pool.add(1, ["slow"]))
        await pool.restart("Server-1")
        await pool.scale("worker", 1)

        assert not adding.done()
        await adding


@pytest.mark.parametrize("fault", ["crash", "hang", "errors", "load"])
def test_waiting_commands_delay_no_repair_ejection_or_autoscaling(fault):
    async def measure_reaction(*, has_commands):
        backend, demand = ScriptedBackend(slow=(50, False)), RequestDemand()
        scaling = AutoscaleOptions(target=5, min_replicas=3, max_replicas=10)
        async with running_fleet(backend, scaling=scaling, demand=lambda: demand, eject_after=5) as running:
            pool, recorder = running
            commands = [pool.add(1, ["slow"]), pool.remove(1), pool.add(1)] if has_commands else []
            tasks = [*map(asyncio.create_task, commands)]
            await advance_time(0.1)
            recorder.lines.clear()

            started_at = now()
            assert await pool.members() == ORIGINALS
            if fault == "errors":
                for _ in range(5):
                    pool.snapshot.upstreams[1].record_failure()
                await wait_until(lambda: "Server-2" not in upstream_names(pool), within=30)
            else:
                if fault == "load":
                    demand = RequestDemand(40)
                else:
                    getattr(backend, fault)("Server-2")
                await wait_until(lambda: bool(recorder.hostnames_for("up")), within=30)
            seconds = now() - started_at

        await asyncio.gather(*tasks, return_exceptions=True)
        return seconds

    usual, queued = (run(measure_reaction(has_commands=has_commands)) for has_commands in (False, True))
    assert queued <= usual + 0.02  # `wait_until` polls every 0.01 s.
