"""The event loop with virtual time: order, time, cancellation, and its limits."""

import asyncio
import time

import pytest

from analysis.simulation import loop as loops
from analysis.simulation.loop import SimulationStuckError, VirtualTimeLoop


def test_asyncio_runs_in_virtual_time() -> None:
    """A real hour would exceed the test timeout."""

    async def work() -> list[tuple[float, str]]:
        loop = asyncio.get_running_loop()
        seen: list[tuple[float, str]] = []

        async def wait(seconds: float, name: str) -> None:
            await asyncio.sleep(seconds)
            seen.append((loop.time(), name))

        async with asyncio.TaskGroup() as group:
            group.create_task(wait(3600, "hour"))
            group.create_task(wait(0.1, "first"))
            group.create_task(wait(0.1, "second"))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(60):
                await asyncio.Event().wait()
        seen.append((loop.time(), "late"))
        return seen

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        seen = runner.run(work())
    assert seen == [(0.1, "first"), (0.1, "second"), (3600.0, "hour"), (3660.0, "late")]


def test_ready_callbacks_run_before_next_timer() -> None:
    loop, seen = VirtualTimeLoop(), list[str]()

    def first(_: object) -> None:
        seen.append("a")
        loop.call_soon(seen.append, "a follows")

    loop.schedule(1, first)
    loop.schedule(1, lambda _: seen.append("b"))
    loop.run_until(2)
    assert seen == ["a", "a follows", "b"]
    assert loop.now == 2
    loop.close()


def test_cancelled_timers_are_purged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loops, "COMPACTION_THRESHOLD", 10)
    loop, seen = VirtualTimeLoop(steps_per_second=100), list[int]()
    handles = [loop.call_later(1 + number / 100, seen.append, number) for number in range(100)]
    for handle in handles[:90]:
        handle.cancel()
    assert len(loop._calls) < 60
    loop.run_until(1000)
    assert seen == list(range(90, 100))
    loop.close()


@pytest.mark.wording
def test_livelock_and_deadlock_raise(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loops, "MAX_CALLS_PER_INSTANT", 1000)

    async def spin() -> None:
        while True:  # noqa: ASYNC110 - it never ends
            await asyncio.sleep(0)

    async def wait() -> None:
        await asyncio.Event().wait()

    for work, message in ((spin, "without a wait"), (wait, "deadlock")):
        with (
            pytest.raises(SimulationStuckError, match=message),
            asyncio.Runner(loop_factory=VirtualTimeLoop) as runner,
        ):
            runner.run(work())

    def again(_: object) -> None:
        loop.schedule(loop.now, again)

    loop = VirtualTimeLoop()
    loop.schedule(5, again)
    with pytest.raises(SimulationStuckError, match="at step 5"):
        loop.run_until(10)
    loop.close()


def test_threads_and_sockets_are_unavailable() -> None:
    async def connect() -> None:
        await asyncio.open_connection("127.0.0.1", 9)

    async def work() -> None:
        await asyncio.to_thread(time.monotonic)

    for coroutine_function in (connect, work):
        with (
            pytest.raises((RuntimeError, AttributeError, NotImplementedError)),
            asyncio.Runner(loop_factory=VirtualTimeLoop) as runner,
        ):
            runner.run(coroutine_function())
