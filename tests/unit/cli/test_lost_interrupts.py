"""Ctrl-C ends a command wherever it arrives."""

import asyncio
import subprocess
import sys

import pytest

from loadbalancer.cli.client.admin_client import AdminClient
from tests.support.harness import WAIT_TIMEOUT

PROGRAM = """
import signal, threading, time, weakref
from loadbalancer.cli import main
from loadbalancer.cli.commands import root

# As on a busy machine, a new thread runs before the one that has started it continues.
start = threading.Thread.start
threading.Thread.start = lambda thread: (start(thread), time.sleep(0.05))

def command(**_):
    weakref.finalize(threading.Event(), {callback})
    threading.Event().wait({seconds})

root.commands = command
main.main()
"""


def run(callback, seconds):
    program = PROGRAM.format(callback=callback, seconds=seconds)
    return subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=WAIT_TIMEOUT
    )


def test_an_interrupt_in_a_callback_ends_the_command():
    result = run("signal.raise_signal, signal.SIGINT", None)

    assert (result.returncode, result.stderr) == (130, "")


def test_another_error_in_a_callback_is_only_printed():
    result = run("int, 'x'", 0)

    assert result.returncode == 0
    assert "ValueError" in result.stderr


async def interrupt_at_the_end(_):
    def interrupt():
        raise KeyboardInterrupt

    asyncio.get_running_loop().call_soon(interrupt)


async def cancel(_):
    asyncio.current_task().cancel()


@pytest.mark.parametrize("use", [interrupt_at_the_end, cancel])
def test_the_client_works_after_an_interrupt_at_the_edge_of_a_request(use):
    with AdminClient("http://127.0.0.1:1").for_any_release() as client:
        with pytest.raises(KeyboardInterrupt):
            client.use_connection(use)

        assert client.use_connection(lambda _: asyncio.sleep(0, "response")) == "response"
