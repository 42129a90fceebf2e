"""Kills every background task of a running load balancer under a light load.

The test finds the tasks itself (`agent`), so a new task without an entry in `OUTCOMES` fails it. After each
kill the log names the task or its owner, no request hangs, and the part works again or the program ends with
status 1.
"""

import re
import shutil
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.util.tasks import TaskCancelledError
from tests.support import agent
from tests.support.agent_client import RESPONSE_TIMEOUT, send_command
from tests.support.harness import LoadBalancer, eventually, replica_command, request
from tests.support.load import background_load
from tests.support.raw import connect
from tests.support.workers import get_worker_pids


class Outcome(Enum):
    """The effect of a killed task."""

    RESUMED = auto()
    """The part works again."""
    ANSWERED = auto()
    """The task belongs to one request or connection. Its client gets an error, or loses the connection."""
    IDLE = auto()
    """The task limits the idle time of one connection. The kill has no visible effect."""
    REPLACED = auto()
    """The proxy process ends, and another one replaces it."""
    ENDED = auto()
    """The program ends with status 1 and a sentence."""


OUTCOMES = {
    "fleet": (Outcome.RESUMED, "fleet"),
    "instance of Server-N": (Outcome.RESUMED, "instance of Server-N"),
    "watch": (Outcome.RESUMED, "instance of Server-N"),
    "run_heartbeats": (Outcome.RESUMED, "instance of Server-N"),
    "next_heartbeat": (Outcome.RESUMED, "instance of Server-N"),
    "run_data_checks": (Outcome.RESUMED, "instance of Server-N"),
    "run_probations": (Outcome.RESUMED, "instance of Server-N"),
    "run_slow_starts": (Outcome.RESUMED, "instance of Server-N"),
    "run_ejections": (Outcome.RESUMED, "instance of Server-N"),
    "health reporting": (Outcome.RESUMED, "health reporting"),
    "memory sampling": (Outcome.RESUMED, "memory sampling"),
    "services": (Outcome.RESUMED, "services"),
    "control loop": (Outcome.RESUMED, "control loop"),
    "wait": (Outcome.RESUMED, "fleet"),
    "output of Server-N": (Outcome.RESUMED, "output of Server-N"),
    "log of Server-N": (Outcome.RESUMED, "log of Server-N"),
    "log writer": (Outcome.RESUMED, "log writer"),
    "process of Server-N": (Outcome.RESUMED, "process of Server-N"),
    "admin server": (Outcome.RESUMED, "admin server"),
    "readiness notification": (Outcome.RESUMED, "readiness notification"),
    "proxy deadlines": (Outcome.RESUMED, "proxy deadlines"),
    "recorder": (Outcome.RESUMED, "recorder"),
    "access log": (Outcome.RESUMED, "access log"),
    "traces": (Outcome.RESUMED, "traces"),
    "connection": (Outcome.ANSWERED, "connection"),
    "waiting request": (Outcome.ANSWERED, "waiting request"),
    "response writer": (Outcome.ANSWERED, "response writer"),
    "proxy process N": (Outcome.REPLACED, "proxy process N"),
    "rotation publisher": (Outcome.RESUMED, "rotation publisher"),
    "(_serve)": (Outcome.ENDED, LogCode.LOAD_BALANCER_FAILED),
}
"""For each task: the effect of a kill, and the text that the log then has. N stands for any number."""

WORKER_OUTCOMES = OUTCOMES | {
    "reports": (Outcome.REPLACED, LogCode.WORKER_LOST),
    "(_serve)": (Outcome.REPLACED, LogCode.WORKER_LOST),
}


def normalize_numbers(name: str) -> str:
    return re.sub(r"\d+", "N", name)


@contextmanager
def run_with_agent(folder: Path, options: tuple[str, ...]) -> Iterator[LoadBalancer]:
    lb = LoadBalancer(
        *("--command", replica_command("odd"), *options),
        *("--access-log-file", str(folder / "access.log"), "--otlp", "http://127.0.0.1:9"),
        *("--heartbeat-timeout", "60"),  # No replica hangs, so none is blamed on a busy machine either.
        replicas=2,
        env={"PYTHONPATH": str(folder), "AGENT": str(folder)},
    )
    # Each kill is an injected defect. It must be logged as a record, never as a raw traceback.
    lb.expect_error(LogCode.BACKGROUND_TASK_FAILED)
    lb.expect_error(LogCode.LOAD_BALANCER_FAILED)
    lb.expect_error(LogCode.WORKER_FAILED)
    if "asgi" in options:  # This lane reports the injected cancellation of a request's task.
        lb.expect_error(LogCode.INTERNAL_ERROR)
    lb.start()
    try:
        if "--workers" in options:
            lb.wait_for(LogCode.WORKERS_READY)
        yield lb
        if lb.process.poll() is None:
            assert lb.stop() == 0
        for record in lb.records:
            if record.get("code") == LogCode.INTERNAL_ERROR:
                assert record["exception"][0]["exc_type"] == TaskCancelledError.__name__, record
    finally:
        lb.kill()


@contextmanager
def request_in_flight(lb: LoadBalancer) -> Iterator[socket.socket]:
    """Hold a request in flight, so that the tasks of a request exist."""
    with connect(lb, timeout=RESPONSE_TIMEOUT) as connection:
        connection.sendall(b"GET /slow?seconds=60 HTTP/1.1\r\nHost: x\r\n\r\n")
        eventually(lambda: sum(r["in_flight"] for r in lb.state().values()) > 0, "the request is in flight")
        yield connection


def get_status(lb: LoadBalancer) -> int:
    return request(lb.port, "GET", "/x", timeout=RESPONSE_TIMEOUT).status


def kill(lb: LoadBalancer, folder: Path, pid: int, name: str, outcome: Outcome, text: str) -> None:
    """Kill one task, and check the effect."""
    mark = lb.mark()

    def logged() -> bool:
        return not text or any(text in normalize_numbers(str(record)) for record in lb.records[mark:])

    with request_in_flight(lb) as connection, background_load(lambda: get_status(lb)) as statuses:
        if not send_command(folder, pid, f"cancel {name}"):
            return  # the task belonged to a request that has ended in the meantime
        eventually(logged, f"the log has {text!r} after the end of {name!r}")
        if outcome is Outcome.ENDED:
            assert lb.process.wait(RESPONSE_TIMEOUT) == 1
            return
        if outcome is Outcome.ANSWERED and "asgi" in lb.options:
            with suppress(ConnectionResetError):
                assert connection.recv(1 << 16)[:12] in (b"", b"HTTP/1.1 500")
        enough = len(statuses) + 20
        eventually(lambda: len(statuses) >= enough, f"requests go on after the end of {name!r}")
    if outcome is Outcome.RESUMED:
        assert set(statuses) == {200}, f"no request fails at the end of {name!r}"
    if outcome is Outcome.REPLACED:
        eventually(lambda: len(get_worker_pids(lb)) == 2, "the worker is replaced")
    eventually(lambda: get_status(lb) == 200, "requests are answered")


def kill_all(lb: LoadBalancer, folder: Path, pid: int, outcomes: dict[str, tuple[Outcome, str]]) -> None:
    """Kill each kind of task of a process once. Tasks with which the program ends come last."""
    with request_in_flight(lb):
        names = {normalize_numbers(name): name for name in send_command(folder, pid, "list")}
        unknown = {name for name in names if name not in outcomes and not is_library_task(name)}
        # A task that another one waits for, such as a write to the disk, is no background task: it ends soon.
        eventually(
            lambda: not unknown & {*map(normalize_numbers, send_command(folder, pid, "list"))},
            f"{unknown} have names, and outcomes in the table",
        )
    lasting = [(task_kind, name) for task_kind, name in names.items() if task_kind not in unknown]
    known = [(name, *outcomes.get(task_kind, (Outcome.IDLE, ""))) for task_kind, name in lasting]
    for name, outcome, text in sorted(known, key=lambda entry: entry[1] is Outcome.ENDED):
        if outcome is Outcome.ENDED:
            assert {entry["restarts"] for entry in lb.state().values()} == {0}, "no replica is blamed"
        kill(lb, folder, pid if outcomes is OUTCOMES else get_worker_pids(lb)[0], name, outcome, text)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "options", [(), ("--lane", "asgi"), ("--workers", "2")], ids=["fast", "asgi", "workers"]
)
def test_survives_cancellation_of_each_task(tmp_path: Path, options: tuple[str, ...]) -> None:
    shutil.copy(agent.__file__, tmp_path / "sitecustomize.py")
    with run_with_agent(tmp_path, options) as lb:
        if "--workers" in options:
            kill_all(lb, tmp_path, get_worker_pids(lb)[0], WORKER_OUTCOMES)
        kill_all(lb, tmp_path, lb.process.pid, OUTCOMES)
        assert lb.process.poll() == 1


def is_library_task(name: str) -> bool:
    """Whether a task without a name belongs to a request in Hypercorn or Quart, which end it themselves."""
    return name.startswith(("(_handle)", "(TCPServer.", "(ASGIHTTPConnection.", "(EventWrapper."))
