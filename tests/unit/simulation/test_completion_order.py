"""`asyncio.as_completed` in a simulation does not depend on memory addresses."""

import asyncio
import sys
from collections.abc import Coroutine
from contextlib import closing
from typing import Any

import pytest

from analysis.simulation.algorithm import compile_algorithm
from analysis.simulation.loop import VirtualTimeLoop

SOURCE = """
from asyncio import as_completed
from analysis.simulation import Node

class Mine(Node):
    pass
"""


@pytest.fixture
def as_completed() -> Any:
    """The function that an algorithm's file gets."""
    algorithm = compile_algorithm(SOURCE, "mine.py", "mine")
    return sys.modules[algorithm.node.__module__].as_completed


def simulate(work: Coroutine[Any, Any, None]) -> None:
    with closing(VirtualTimeLoop()) as loop:
        loop.run_until_complete(work)


def test_coroutines_start_in_the_given_order(as_completed: Any) -> None:
    async def check() -> None:
        results = as_completed(asyncio.sleep(1, number) for number in range(100))
        assert [await result for result in results] == [*range(100)]

    simulate(check())


def test_finished_tasks_come_once_in_the_given_order(as_completed: Any) -> None:
    async def check() -> None:
        tasks = [asyncio.create_task(asyncio.sleep(0)) for _ in range(100)]
        await asyncio.sleep(1)
        assert [task async for task in as_completed(tasks * 2)] == tasks

    simulate(check())


def test_timeout_applies_to_unfinished_work(as_completed: Any) -> None:
    async def check() -> None:
        first, second = as_completed([asyncio.sleep(3, "late"), asyncio.sleep(1, "early")], timeout=2)
        await asyncio.sleep(4)
        assert await first == "early"
        with pytest.raises(TimeoutError):
            await second

    simulate(check())


async def test_real_loop_gets_the_original(as_completed: Any) -> None:
    assert type(as_completed([])) is type(asyncio.tasks.as_completed([]))
