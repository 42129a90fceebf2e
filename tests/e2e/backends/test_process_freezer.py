"""The freeze of real process trees."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.process import freeze_guard
from loadbalancer.backends.process.freezer import freeze_processes, thaw_processes
from loadbalancer.errors import BackendError
from tests.support.assertions import raises_code
from tests.support.harness import WAIT_TIMEOUT, eventually

TREE = """
import os, sys
if os.fork() == 0:
    os.setsid()
    if os.fork() == 0:
        print(flush=True)
sys.stdin.read()
"""


@pytest.fixture
def leader() -> Iterator[int]:
    """The first of three processes. As with PostgreSQL, its descendants have left its session."""
    with subprocess.Popen(
        [sys.executable, "-IS", "-c", TREE],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    ) as process:
        assert process.stdout
        process.stdout.readline()
        yield process.pid
        freeze_guard.continue_trees([process.pid])


def count_stopped(leader: int) -> int:
    return sum(process.state == "T" for process in freeze_guard.list_trees([leader]))


def start_guard(leader: int) -> "subprocess.Popen[bytes]":
    command = [sys.executable, "-IS", freeze_guard.__file__, str(WAIT_TIMEOUT), str(leader)]
    guard = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert guard.stdout
    guard.stdout.readline()
    return guard


async def test_freezes_all_descendants_and_thaws_only_its_own(leader: int) -> None:
    os.kill(leader, signal.SIGSTOP)
    eventually(lambda: count_stopped(leader) == 1, "it has stopped")

    async with freeze_processes([leader], WAIT_TIMEOUT):
        assert count_stopped(leader) == 3
    assert count_stopped(leader) == 1


async def test_a_freeze_that_has_expired_fails(leader: int) -> None:
    with raises_code(BackendError, ErrorCode.FREEZE_FAILED):
        async with freeze_processes([leader], 0.2):
            await asyncio.to_thread(eventually, lambda: not count_stopped(leader), "the guard gives up")


async def test_adoption_thaws_what_a_killed_guard_has_left(leader: int) -> None:
    with start_guard(leader) as guard:
        guard.kill()
    assert count_stopped(leader) == 3

    await thaw_processes([leader])
    assert not count_stopped(leader)
