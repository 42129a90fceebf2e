"""Pauses of all requests, in both lanes and with proxy processes."""

import socket
import struct
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed

import pytest
from websockets.asyncio.client import connect

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.pause import ResumeCause
from tests.support.harness import LoadBalancer, eventually, loadbalancer
from tests.support.pauses import in_flight, metric, paused, started
from tests.support.raw import connect as connect_raw
from tests.support.raw import read_until
from tests.support.sticky import make_sticky_headers
from tests.support.variants import VARIANTS


@pytest.fixture(scope="module", params=VARIANTS)
def lb(request: pytest.FixtureRequest) -> Iterator[LoadBalancer]:
    with started(request.param) as running:
        yield running


async def test_requests_wait_until_resume(lb: LoadBalancer) -> None:
    async with connect(f"ws://127.0.0.1:{lb.port}/ws") as tunnel:
        await tunnel.recv()
        with ThreadPoolExecutor(4) as clients:
            with paused(lb):
                asked = [
                    clients.submit(lb.call, "GET", "/x"),
                    clients.submit(lb.call, "POST", "/order", b"x" * 200_000),
                    clients.submit(lb.call, "GET", "/me", None, make_sticky_headers("Server-1")),
                ]
                eventually(lambda: in_flight(lb) == 1 + len(asked), "all wait")
                await tunnel.send("still here")
                assert await tunnel.recv() == "still here", "open tunnels go on"
                health = lb.call("GET", "/lb/health")
                assert (health.status, health.json["message"][:6]) == (200, "paused")
                assert 0 < metric(lb, "lb_pause_left_seconds") <= 600
                eventually(lambda: {one["missed"] for one in lb.state().values()} == {0}, "heartbeats go on")
                assert not any(one.done() for one in asked)
            assert [one.result().status for one in asked] == [200, 200, 401]
    assert lb.call("GET", "/lb/health").json["message"] == "serving"
    assert metric(lb, "lb_pause_left_seconds") == 0


def test_body_sent_without_100_continue_does_not_time_out(lb: LoadBalancer) -> None:
    """As `curl -T` does, which expects to be asked, and waits a second at the most."""
    with connect_raw(lb) as client:
        with paused(lb):
            client.sendall(
                b"POST /order HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 100000\r\n\r\n"
            )
            eventually(lambda: in_flight(lb) == 1, "it waits")
            client.sendall(bytes(100_000))
            time.sleep(1.5)  # The client had to be asked after a second.
        assert read_until(client, b" 200 ")


def test_pause_expires(lb: LoadBalancer) -> None:
    mark, started_at = lb.mark(), time.monotonic()
    lb.call("POST", "/lb/pause", {"seconds": 0.7})
    assert lb.call("GET", "/x").status == 200
    assert time.monotonic() - started_at >= 0.7
    lb.wait_for(LogCode.REQUESTS_RESUMED, after=mark, reason_code=ResumeCause.EXPIRED)


def test_full_queue_gets_503(lb: LoadBalancer) -> None:
    with ThreadPoolExecutor(30) as clients:
        with paused(lb, 60):
            asked = [clients.submit(lb.call, "GET", "/x") for _ in range(30)]
            eventually(lambda: sum(one.done() for one in asked) >= 30 - 8, "the others are refused")
            rejected = [one.result() for one in asked if one.done()]
            assert {reply.status for reply in rejected} == {503}
            assert 1 <= int(rejected[0].headers["Retry-After"]) <= 60
            assert rejected[0].error_code is ErrorCode.PAUSED
        all_of_them = Counter(one.result().status for one in asked)
        assert all_of_them.keys() == {503, 200}
        assert all_of_them[503] >= len(rejected), (
            "a worker may refuse more, if it has got most of the requests"
        )


def test_retry_after_follows_an_extended_pause(lb: LoadBalancer) -> None:
    with ThreadPoolExecutor(30) as clients, paused(lb, 600):
        assert lb.call("POST", "/lb/pause", {"seconds": 3000}).status == 200
        asked = [clients.submit(lb.call, "GET", "/x") for _ in range(30)]
        rejected = next(as_completed(asked)).result()  # The queue has no room for all of them.
        assert rejected.status == 503
        assert 600 < int(rejected.headers["Retry-After"]) <= 3000


HANDSHAKE = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
HANDSHAKE += "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
HEADS = {
    "GET": "GET /x HTTP/1.1\r\nHost: a\r\n\r\n",
    "POST": "POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc",
    "half of a POST": "POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 300000\r\n\r\nabc",
    "WebSocket": f"GET /ws HTTP/1.1\r\nHost: a\r\n{HANDSHAKE}\r\n",
}


def check_disconnect_during_pause(lb: LoadBalancer, request_sent: str, reset: bool) -> None:
    """Let eight clients, as many as may wait, leave in a pause. There must be room for another one then."""
    with paused(lb, 60), ThreadPoolExecutor(1) as client:
        clients = [socket.create_connection(("127.0.0.1", lb.port)) for _ in range(8)]
        for one in clients:
            one.sendall(HEADS[request_sent].encode())
        eventually(lambda: in_flight(lb) == 8, "all wait")
        for one in clients:
            if reset:
                one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            one.close()
        eventually(lambda: in_flight(lb) == 0, "none waits")
        assert lb.call("GET", "/lb/health").json["message"].startswith("paused")
        asked = client.submit(lb.call, "GET", "/x")
        eventually(lambda: in_flight(lb) == 1, "there is room for one more")
        lb.call("POST", "/lb/resume")
        assert asked.result().status == 200


@pytest.mark.parametrize("lb", ["asgi"], indirect=True)
@pytest.mark.parametrize("reset", [True, False])
def test_disconnect_frees_queue_slot(lb: LoadBalancer, reset: bool) -> None:
    for request_sent in HEADS:
        check_disconnect_during_pause(lb, request_sent, reset)


@pytest.mark.parametrize("lb", ["fast"], indirect=True)
def test_reset_frees_queue_slot(lb: LoadBalancer) -> None:
    for request_sent in ("GET", "POST", "WebSocket"):
        check_disconnect_during_pause(lb, request_sent, reset=True)


@pytest.mark.parametrize("lb", ["asgi"], indirect=True)
def test_forwards_body_received_during_pause(lb: LoadBalancer) -> None:
    for size in (1, 70_000, 1_000_000):
        with ThreadPoolExecutor(1) as client:
            with paused(lb):
                asked = client.submit(lb.call, "POST", "/order", b"x" * size)
                eventually(lambda: in_flight(lb) == 1, "it waits")
            assert asked.result().body == f"Server-1 got {size}".encode()


@pytest.mark.parametrize("lb", ["fast"], indirect=True)
def test_rejects_invalid_pause(lb: LoadBalancer) -> None:
    for body in ({"seconds": 0}, {"seconds": "5"}, {"seconds": 3601}, {"minutes": 1}, [1], {"seconds": True}):
        reply = lb.call("POST", "/lb/pause", body)
        assert reply.status == 400, body
        assert reply.json["message"].startswith("<Error> ")
    assert lb.call("GET", "/lb/health").json["message"] == "serving"


@pytest.mark.parametrize("lb", ["fast"], indirect=True)
@pytest.mark.wording
def test_pause_and_resume_commands(lb: LoadBalancer) -> None:
    def run(*words: str) -> str:
        return loadbalancer(*words, "--url", f"http://127.0.0.1:{lb.port}").stdout

    assert run("pause", "--seconds", "20") == "requests are paused for 20 s\n"
    assert run("resume") == "requests resumed\n"
    assert run("resume") == "requests were not paused\n"


@pytest.mark.parametrize("variant", VARIANTS)
def test_shutdown_serves_paused_requests(variant: str) -> None:
    with started(variant) as lb, ThreadPoolExecutor(1) as client, paused(lb, 60):
        asked = client.submit(lb.call, "GET", "/x")
        eventually(lambda: in_flight(lb) == 1, "it waits")
        assert lb.stop() == 0, "it does not take the time of a drain"
        assert asked.result().status == 200
