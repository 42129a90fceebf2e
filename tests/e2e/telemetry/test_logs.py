"""`loadbalancer logs` and `/lb/logs`, with replicas as processes."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.process import output_buffer as output_module
from loadbalancer.backends.process.output_buffer import OutputBuffer
from loadbalancer.platform.logs.reader import MAX_FOLLOWERS
from tests.support.harness import PYTHON, WAIT_TIMEOUT, LoadBalancer, eventually, loadbalancer, request
from tests.support.messages import find_numbers

# The replica prints two lines at its start, and one for each request.
COMMAND = f"""{PYTHON} -u -c '
import http.server, os
print("one of", os.environ["HOSTNAME"]); print("ready")
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path != "/heartbeat": print("asked for", self.path)
        self.send_response(200); self.send_header("Content-Length", "0"); self.end_headers()
    def log_message(self, *args): pass
http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()'
"""


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer("--command", COMMAND, replicas=2) as running:
        yield running


@pytest.mark.smoke
def test_shows_logs_of_all_or_one_replica(lb: LoadBalancer) -> None:
    url = ("--url", f"http://127.0.0.1:{lb.port}")

    def all_is_shown() -> bool:
        shown = loadbalancer("logs", *url).stdout
        return all(f"{name} | one of {name}\n{name} | ready\n" in shown for name in ("Server-1", "Server-2"))

    eventually(all_is_shown, "both lines of each are shown")
    shown = loadbalancer("logs", "Server-2", "--tail", "1", *url).stdout
    assert shown.count("\n") == 1
    assert shown.startswith("Server-2 | ")


def test_start_and_changes_are_logged_with_their_outcome() -> None:
    with LoadBalancer("--command", COMMAND, replicas=1) as lb:
        ready = lb.wait_for(LogCode.READY, replicas=1, desired=1)
        origin = f"http://127.0.0.1:{lb.port}"
        assert (ready["url"], ready["dashboard"]) == (f"{origin}/", f"{origin}/lb/")
        assert lb.records.index(lb.wait_for(LogCode.REPLICA_UP)) < lb.records.index(ready)

        lb.call("POST", "/add", {"n": 1, "hostnames": ["S2"]})
        added = lb.wait_for(LogCode.REPLICAS_ADDED, hostnames=["S2"])
        shares = {
            row["hostname"]: row["share"] for row in lb.call("GET", "/lb/ring").json["message"]["replicas"]
        }
        assert added["keys_moved"] == pytest.approx(shares["S2"], abs=0.001)

        lb.call("DELETE", "/rm", {"n": 1, "hostnames": ["S2"]})
        lb.wait_for(LogCode.REPLICAS_REMOVED, hostnames=["S2"], keys_moved=added["keys_moved"])


def test_follow_continues_across_restart(lb: LoadBalancer) -> None:
    argv = ["logs", "-f", "Server-1", "--tail", "1", "--url", f"http://127.0.0.1:{lb.port}"]
    follower = subprocess.Popen(
        [sys.executable, "-m", "loadbalancer", *argv],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        assert follower.stdout is not None
        assert follower.stdout.readline().startswith("Server-1 | ")
        port = int(lb.state()["Server-1"]["address"].rpartition(":")[2])
        request(port, "GET", "/seen")
        assert follower.stdout.readline() == "Server-1 | asked for /seen\n"
        os.kill(lb.pid("Server-1"), signal.SIGKILL)
        lines = {follower.stdout.readline() for _ in range(3)}
        (note,) = lines - {"Server-1 | one of Server-1\n", "Server-1 | ready\n"}
        assert note.startswith("Server-1 | (")
        assert "SIGKILL" in note
    finally:
        follower.kill()
        follower.communicate()


def test_shows_output_of_crashing_replica() -> None:
    """The replica runs only briefly, and the restart delay grows."""
    command = ("--command", f"{PYTHON} no-such-file.py", "--replicas", "1")
    with LoadBalancer(*command, replicas=0) as broken:
        broken.wait_for(LogCode.REPLICA_DOWN, 3)
        broken.assert_not_logged(LogCode.READY)
        url = f"http://127.0.0.1:{broken.port}"
        eventually(
            lambda: "No such file or directory" in loadbalancer("logs", "Server-1", "--url", url).stdout,
            "its last words are shown, unless the next instance has just begun",
        )


def test_unknown_replica_exits_1(lb: LoadBalancer) -> None:
    refused = loadbalancer("logs", "Server-9", "--url", f"http://127.0.0.1:{lb.port}")
    assert (refused.returncode, refused.stdout) == (1, "")
    assert refused.error_code is ErrorCode.UNKNOWN_REPLICA
    assert "Server-9" in refused.stderr


@pytest.mark.parametrize(
    ("query", "value"),
    [("tail=1001", "1001"), ("tail=1_0", "1_0"), ("follow=maybe", "maybe"), ("a=b", "'a'")],
)
def test_invalid_query_is_rejected(lb: LoadBalancer, query: str, value: str) -> None:
    reply = request(lb.port, "GET", f"/lb/logs?{query}")
    code = ErrorCode.UNKNOWN_OPTION if query == "a=b" else ErrorCode.INVALID_PARAMETER
    assert (reply.status, reply.error_code) == (400, code)
    assert query.partition("=")[0] in reply.json["message"]
    assert value in reply.json["message"]


async def test_slow_follower_is_notified_of_dropped_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output_module, "MAX_LINES", 3)
    lines = OutputBuffer()
    lines.append("first")
    reader = lines.read(10, True)
    assert await anext(reader) == ["first"]
    for number in range(6):
        lines.append(str(number))
    notice, *rest = await anext(reader)
    assert (find_numbers(notice), rest) == ([3], ["3", "4", "5"])
    following = asyncio.ensure_future(anext(reader))
    await asyncio.sleep(0)
    lines.append("late")
    assert await following == ["late"]
    lines.close()
    assert [part async for part in reader] == []
    assert [part async for part in lines.read(2, True)] == [["5", "late"]]
    assert [part async for part in lines.read(0, True)] == []


async def test_each_of_several_followers_gets_every_line() -> None:
    lines = OutputBuffer()

    async def follow() -> list[str]:
        return [line async for part in lines.read(0, True) for line in part]

    followers = [asyncio.create_task(follow()) for _ in range(3)]
    for number in range(50):
        await asyncio.sleep(0)
        lines.append(str(number))
    lines.close()
    assert await asyncio.gather(*followers) == [[str(number) for number in range(50)]] * 3


def test_follower_limit_evicts_oldest(lb: LoadBalancer) -> None:
    with ExitStack() as stack:
        followers = []
        for _ in range(MAX_FOLLOWERS + 1):
            connection = stack.enter_context(
                closing(HTTPConnection("127.0.0.1", lb.port, timeout=WAIT_TIMEOUT))
            )
            connection.request(
                "GET", "/lb/logs?follow=true&tail=1&hostname=Server-2", headers=lb.admin_headers
            )
            followers.append(connection.getresponse())
            assert followers[-1].readline().startswith(b"Server-2 | ")
        assert followers[0].read() == b""
        port = int(lb.state()["Server-2"]["address"].rpartition(":")[2])
        request(port, "GET", "/all")
        assert {follower.readline() for follower in followers[1:]} == {b"Server-2 | asked for /all\n"}
