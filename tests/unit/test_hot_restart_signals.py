"""A signal reaches the new process exactly once, at whichever step of a hot restart the old one gets it.

Each test runs a program of its own, because it needs real signals and threads.
"""

import signal
import socket
import subprocess
import sys

import pytest

from tests.support.harness import WAIT_TIMEOUT

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="a hot restart needs Linux")

EXIT_STATUS = 7

SIGNAL_WHILE_BECOMING_THE_RELAY = """
import os, signal, socket, sys, threading
from loadbalancer.app.hot_restart.relay import become_relay, forward_signal

connection, step, sys.executable = socket.socket(fileno=int(sys.argv[1])), sys.argv[2], sys.argv[3]
signal.signal(signal.SIGTERM, lambda signum, _: forward_signal(connection, signum))

def catch_signal():
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    signal.raise_signal(signal.SIGTERM)

def catch_in_another_thread():
    thread = threading.Thread(target=catch_signal)
    thread.start()
    thread.join()

def set_wakeup_fd(descriptor, original=signal.set_wakeup_fd):
    if step == "before the pipe":
        catch_in_another_thread()
    original(descriptor)
    if step == "after the pipe":
        catch_in_another_thread()

def execv(*arguments, original=os.execv):
    if step == "exec":
        # The main thread runs no more Python handlers once it has entered the system call.
        signal.signal(signal.SIGTERM, lambda *_: None)
        catch_in_another_thread()
    original(*arguments)

signal.set_wakeup_fd, os.execv = set_wakeup_fd, execv
sys.exit(become_relay(connection))
"""

SIGNAL_BEFORE_REPLACEMENT = """
import asyncio, signal, uvloop
from loadbalancer.util.shutdown import ShutdownController

async def main():
    shutdown = ShutdownController()
    signal.raise_signal(signal.SIGTERM)
    shutdown.mark_replaced(print)

    await asyncio.sleep(0)
    shutdown.close()

uvloop.run(main())
signal.raise_signal(signal.SIGHUP)
"""

SIGNAL_AT_EACH_CHANGE_OF_HANDLER = """
import os, signal, threading

def change_and_send(signum, handler, original=signal.signal):
    previous = original(signum, handler)
    if signum == signal.SIGTERM:
        os.kill(os.getpid(), signum)
    return previous

signal.signal = change_and_send
threading.Thread(target=threading.Event().wait, daemon=True).start()

import uvloop
from loadbalancer.util.shutdown import ShutdownController

async def main():
    ShutdownController().close()

uvloop.run(main())
"""


def run_program(program):
    command = [sys.executable, "-c", program]
    return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=True).stdout


def run_relay(program, *arguments):
    """Run a relay until it has exited with the new process's status, and return the signals that it sent."""
    ours, theirs = socket.socketpair()
    ours.settimeout(WAIT_TIMEOUT)
    ours.sendall(bytes([EXIT_STATUS]))
    ours.shutdown(socket.SHUT_WR)

    with ours, ours.makefile("rb") as forwarded:
        with theirs:
            command = [sys.executable, *program, str(theirs.fileno()), *arguments]
            ended = subprocess.run(command, pass_fds=[theirs.fileno()], timeout=WAIT_TIMEOUT, check=False)

        assert ended.returncode == EXIT_STATUS
        return list(forwarded.read())


@pytest.mark.parametrize("step", ["before the pipe", "after the pipe", "exec"])
def test_relay_forwards_a_signal_that_another_thread_has_caught(step):
    assert run_relay(["-c", SIGNAL_WHILE_BECOMING_THE_RELAY], step, sys.executable) == [signal.SIGTERM]


def test_relay_forwards_the_signal_if_the_exec_fails():
    assert run_relay(["-c", SIGNAL_WHILE_BECOMING_THE_RELAY], "exec", "/missing/python") == [signal.SIGTERM]


def test_forwards_the_signals_just_before_the_replacement_and_after_the_event_loop():
    assert run_program(SIGNAL_BEFORE_REPLACEMENT).split() == [f"{signal.SIGTERM:d}", f"{signal.SIGHUP:d}"]


def test_survives_a_signal_while_its_handler_changes():
    run_program(SIGNAL_AT_EACH_CHANGE_OF_HANDLER)
