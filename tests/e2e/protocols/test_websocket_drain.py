"""WebSockets are closed with code 1001: after their replica's drain, or at once if nothing else serves."""

import asyncio
import signal
import time

import pytest
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed
from wsproto.events import CloseConnection, TextMessage

from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import run_cli
from tests.support.harness import LoadBalancer, replica_command
from tests.support.http2_client import Http2TestClient, WebSocket
from tests.support.pauses import metric

DRAIN_SECONDS = 2.0

LANES = pytest.mark.parametrize(
    "options", [(), ("--lane", "asgi"), ("--workers", "2")], ids=["fast", "asgi", "workers"]
)


def start(options: tuple[str, ...], replicas: int = 2) -> LoadBalancer:
    taking_turns = ("--policy", "round-robin", "--drain-timeout", str(DRAIN_SECONDS))
    lb = LoadBalancer(
        "--command", replica_command("websockets_echo"), *taking_turns, *options, replicas=replicas
    )
    lb.start()
    try:
        if "--workers" in options:
            lb.wait_for(LogCode.WORKERS_READY)
    except BaseException:
        lb.kill()
        raise
    return lb


@LANES
async def test_closes_websockets_with_1001_after_drain(options: tuple[str, ...]) -> None:
    lb = await asyncio.to_thread(start, options)
    try:
        connecting_since = time.monotonic()
        connections = [await connect(f"ws://127.0.0.1:{lb.port}/") for _ in range(8)]
        names = []
        for connection in connections:
            await connection.send("who are you")
            names.append(await connection.recv())
        assert set(names) == {"Server-1", "Server-2"}
        started_at = time.monotonic()
        removing = asyncio.create_task(
            asyncio.to_thread(lb.call, "DELETE", "/rm", {"n": 1, "hostnames": ["Server-1"]})
        )
        for connection, name in zip(connections, names, strict=True):
            if name == "Server-1":
                await wait_for_going_away(connection)
                assert time.monotonic() - started_at >= DRAIN_SECONDS
        assert (await removing).status == 200

        # Only the handshakes count as latency, and they had all ended before the removal.
        latency = await asyncio.to_thread(metric, lb, "lb_request_duration_seconds_sum")
        assert latency <= started_at - connecting_since

        for connection, name in zip(connections, names, strict=True):
            if name == "Server-2":
                await connection.send("still there?")
                assert await connection.recv() == "still there?"
                await connection.close()
    finally:
        await asyncio.to_thread(lb.kill)


@LANES
async def test_closes_websockets_at_once_while_nothing_else_serves(options: tuple[str, ...]) -> None:
    # No test could wait for this drain timeout.
    endless = ("--drain-timeout", "3000", "--update-order", "stop-first")
    lb = await asyncio.to_thread(start, (*options, *endless), 1)
    try:
        connection = await connect(f"ws://127.0.0.1:{lb.port}/")
        restart = asyncio.create_task(asyncio.to_thread(run_cli, lb, "restart"))
        await wait_for_going_away(connection)
        assert (await restart).returncode == 0

        connection = await connect(f"ws://127.0.0.1:{lb.port}/")
        lb.process.send_signal(signal.SIGTERM)
        await wait_for_going_away(connection)
        assert await asyncio.to_thread(lb.process.wait, 60) == 0
    finally:
        await asyncio.to_thread(lb.kill)


async def wait_for_going_away(connection: ClientConnection) -> None:
    """Wait for the end of a WebSocket, and check that the other side goes away."""
    with pytest.raises(ConnectionClosed) as closed:
        await connection.recv()
    assert closed.value.rcvd is not None
    assert closed.value.rcvd.code == 1001


async def test_closes_http2_websocket_with_1001() -> None:
    lb = await asyncio.to_thread(start, ())
    try:
        with Http2TestClient(lb.port) as client:
            client.wait_for_settings()
            websocket = WebSocket(client)
            websocket.send(TextMessage("who are you"))
            name = websocket.receive()
            assert isinstance(name, TextMessage)
            removing = asyncio.create_task(
                asyncio.to_thread(lb.call, "DELETE", "/rm", {"n": 1, "hostnames": [name.data]})
            )
            closed = await asyncio.to_thread(websocket.receive)
            assert isinstance(closed, CloseConnection)
            assert closed.code == 1001
        assert (await removing).status == 200
    finally:
        await asyncio.to_thread(lb.__exit__, None, None, None)
