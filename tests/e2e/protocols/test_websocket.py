"""WebSockets through the load balancer to an ordinary echo server."""

import asyncio
from collections.abc import Iterator

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.typing import Subprotocol

from tests.support.clock import ManualClock
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, replica_command, wait_until

pytestmark = pytest.mark.conformance


@pytest.fixture(scope="module")
def lb(lane: str) -> Iterator[LoadBalancer]:
    options = ("--lane", lane, "--command", replica_command("websockets_echo"))
    running = LoadBalancer(*options, replicas=2)
    ManualClock(running)  # The clock never advances, so no timeout can end a connection in these tests.
    with running:
        yield running


def url(lb: LoadBalancer) -> str:
    return f"ws://127.0.0.1:{lb.port}/chat?room=1"


@pytest.mark.smoke
async def test_echoes_text_and_binary(lb: LoadBalancer) -> None:
    async with connect(url(lb)) as connection:
        for message in ("text: äöü", b"\x00\xffbytes", "", "x" * 1_000_000):
            await connection.send(message)
            assert await connection.recv() == message


async def test_the_subprotocol_is_the_replicas_choice(lb: LoadBalancer) -> None:
    async with connect(url(lb), subprotocols=[Subprotocol("other"), Subprotocol("echo")]) as connection:
        assert connection.subprotocol == "echo"


async def test_counts_concurrent_connections(lb: LoadBalancer) -> None:
    connections = await asyncio.gather(*(connect(url(lb), open_timeout=WAIT_TIMEOUT) for _ in range(50)))
    answers = set()
    for connection in connections:
        await connection.send("who are you")
        answers.add(await connection.recv())
    assert answers == {"Server-1", "Server-2"}
    await asyncio.to_thread(
        eventually, lambda: sum(one["in_flight"] for one in lb.state().values()) == 50, "all are counted"
    )
    await asyncio.gather(*(connection.close() for connection in connections))
    await asyncio.to_thread(
        eventually, lambda: not any(one["in_flight"] for one in lb.state().values()), "all are closed"
    )


async def test_replica_close_reaches_client(lb: LoadBalancer) -> None:
    async with connect(url(lb)) as connection:
        await connection.send("please close")
        with pytest.raises(ConnectionClosed) as closed:
            await connection.recv()
    assert closed.value.rcvd is not None
    assert (closed.value.rcvd.code, closed.value.rcvd.reason) == (4001, "as you wish")


async def test_the_headers_of_the_replicas_handshake_reach_the_client(lb: LoadBalancer) -> None:
    """A handshake response may set cookies (RFC 6455, section 4.2.2)."""
    async with connect(url(lb)) as connection:
        assert connection.response is not None
        headers = connection.response.headers
        assert headers.get_all("Set-Cookie") == ["seat=12; Path=/", "row=3"]
        assert len(headers.get_all("Sec-WebSocket-Accept")) == 1
        assert not {"Transfer-Encoding", "Content-Length"} & set(headers), "no framing in a 101"


async def get_close_reports(lb: LoadBalancer) -> set[str]:
    """Return how connections have closed so far, as the replicas report it."""
    seen: set[str] = set()
    for _ in range(12):
        async with connect(url(lb)) as connection:
            await connection.send("who has closed")
            seen.update(str(await connection.recv()).split("\n"))
    return seen


@pytest.mark.parametrize("code", [1000, 1001, 3456])
async def test_client_close_reaches_replica(lb: LoadBalancer, code: int) -> None:
    """The replica receives the close code and the reason (RFC 6455, section 7.1)."""
    reason = f"done with {code}"

    async with connect(url(lb), close_timeout=None) as connection, asyncio.timeout(WAIT_TIMEOUT):
        await connection.send("hello")
        await connection.recv()
        await connection.close(code, reason)
    await asyncio.to_thread(
        eventually, lambda: not any(one["in_flight"] for one in lb.state().values()), "it is closed"
    )

    async def replica_was_told() -> bool:
        return f"{code} {reason}" in await get_close_reports(lb)

    await wait_until(replica_was_told)


async def test_replica_abort_aborts_client(lb: LoadBalancer) -> None:
    async with connect(url(lb)) as connection:
        await connection.send("please break")
        with pytest.raises(ConnectionClosed) as closed:
            await connection.recv()
    assert closed.value.rcvd is None, "the load balancer tunnels bytes, and says nothing of its own"


async def test_failed_handshake_reaches_the_client(lane: str) -> None:
    """Without a replica the client gets a 503. With one, it gets the replica's own rejection."""
    with LoadBalancer("--lane", lane, "--command", replica_command("odd"), replicas=0) as lb:
        teapot = f"ws://127.0.0.1:{lb.port}/teapot"
        with pytest.raises(InvalidStatus) as rejected:
            await connect(teapot)
        assert rejected.value.response.status_code == 503
        assert rejected.value.response.headers["Retry-After"] == "1"

        assert lb.call("POST", "/add", {"n": 1}).status == 200
        with pytest.raises(InvalidStatus) as rejected:
            await connect(teapot)
        assert rejected.value.response.status_code == 418
        assert rejected.value.response.body == b"short and stout"
