"""A standby forwards admin requests to the leader."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from typing import Any, cast

import pytest

from loadbalancer.api.error_codes import ERROR_CODE_HEADER, ErrorCode
from loadbalancer.backends.docker.state.leader_lock import LockHolder
from loadbalancer.platform.standby import admin_proxy
from loadbalancer.platform.standby.admin_proxy import AdminProxy

Serve = Callable[[bytes, asyncio.StreamWriter], Awaitable[None]]
"""Responds to a raw request."""


class FakeLeadership:
    """Tells the admin proxy which load balancer is the leader."""

    def __init__(self) -> None:
        self.admin: Any = None
        self.remote_leader: LockHolder | None = None
        self.takeover: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def follow(self, other: LockHolder | None) -> None:
        self.remote_leader = other
        takeover, self.takeover = self.takeover, asyncio.get_running_loop().create_future()
        takeover.set_result(None)


@asynccontextmanager
async def fake_leader(serve: Serve, key: str = "key") -> AsyncIterator[LockHolder]:
    """Run a fake leader, and yield its lock holder record."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        length = int((head.lower().partition(b"content-length: ")[2].split(b"\r\n") or [b""])[0] or 0)
        with closing(writer):
            await serve(head + await reader.readexactly(length), writer)

    async with await asyncio.start_server(handle, "127.0.0.1") as server:
        port = server.sockets[0].getsockname()[1]
        yield LockHolder("process", "here", str(port), "now", f"127.0.0.1:{port}", key)


def respond_with(status: int, body: bytes = b"") -> Serve:
    async def serve(request: bytes, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body))

    return serve


async def close_without_response(request: bytes, writer: asyncio.StreamWriter) -> None:
    """End the connection without a response."""


async def send_request(
    fleet: FakeLeadership,
    method: str = "GET",
    body: bytes = b"",
    codes: list[str] | None = None,
    /,
    **headers: str,
) -> tuple[int, bytes]:
    """Send a request to a standby, and return its status and body. Its error code is appended to `codes`."""
    parts = [{"type": "http.request", "body": body, "more_body": False}]
    answer: list[dict[str, Any]] = []

    async def receive() -> Any:
        return parts.pop() if parts else await asyncio.Event().wait()

    async def send(event: Any) -> None:
        answer.append(event)

    scope = {
        "type": "http",
        "method": method,
        "path": "/add",
        "raw_path": b"/add",
        "query_string": b"n=1",
        "scheme": "http",
        "client": None,
        "headers": [(name.replace("_", "-").encode(), value.encode()) for name, value in headers.items()],
    }
    passing = AdminProxy(cast(Any, fleet))
    try:
        await passing.forward(cast(Any, scope), receive, send)
    finally:
        await passing.close()
    if codes is not None:
        codes += [
            value.decode()
            for name, value in answer[0]["headers"]
            if name.decode().lower() == ERROR_CODE_HEADER.lower()
        ]
    return answer[0]["status"], b"".join(event.get("body", b"") for event in answer)


async def test_forwards_request_with_leader_key() -> None:
    seen: list[bytes] = []

    async def serve(request: bytes, writer: asyncio.StreamWriter) -> None:
        seen.append(request)
        await respond_with(201, b"added")(request, writer)

    fleet = FakeLeadership()
    async with fake_leader(serve) as holder:
        fleet.follow(holder)
        headers = {"x_forwarded_for": "10.0.0.1", "x_loadbalancer_key": "guessed", "connection": "close"}
        assert await send_request(fleet, "POST", b'{"n": 1}', **headers) == (201, b"added")
    head, _, body = seen[0].partition(b"\r\n\r\n")
    assert head.startswith(b"POST /add?n=1 HTTP/1.1\r\n")
    assert body == b'{"n": 1}'
    lines = head.lower().split(b"\r\n")
    assert [line for line in lines if line.startswith(b"x-loadbalancer-key")] == [b"x-loadbalancer-key: key"]
    assert b"x-forwarded-for: 10.0.0.1" in lines


@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_follows_new_leader_after_421(method: str) -> None:
    fleet = FakeLeadership()
    async with fake_leader(respond_with(200, b"me")) as successor:

        async def serve(request: bytes, writer: asyncio.StreamWriter) -> None:
            fleet.follow(successor)
            await respond_with(421)(request, writer)

        async with fake_leader(serve) as former:
            fleet.follow(former)
            assert await send_request(fleet, method, b"{}") == (200, b"me")


async def test_does_not_retry_sent_change() -> None:
    fleet, sent = FakeLeadership(), 0

    async def serve(request: bytes, writer: asyncio.StreamWriter) -> None:
        nonlocal sent
        sent += 1
        await (close_without_response if sent == 1 else respond_with(200, b"me"))(request, writer)

    async with fake_leader(serve) as holder:
        fleet.follow(holder)
        codes: list[str] = []
        status, body = await send_request(fleet, "POST", b"{}", codes)
        assert (status, sent) == (502, 1)
        assert codes == [ErrorCode.LEADER_LOST]
        assert b"/rep" in body
        sent = 0
        assert await send_request(fleet, "GET") == (200, b"me")


async def test_takeover_interrupts_hung_request() -> None:
    fleet, answered = FakeLeadership(), asyncio.Event()
    async with fake_leader(respond_with(200, b"me")) as successor:

        async def serve(request: bytes, writer: asyncio.StreamWriter) -> None:
            fleet.follow(successor)
            await answered.wait()

        async with fake_leader(serve) as stuck:
            fleet.follow(stuck)
            assert await send_request(fleet) == (200, b"me")
            answered.set()


async def test_leader_sees_the_disconnect_of_a_client():
    fleet, events, has_ended = FakeLeadership(), asyncio.Queue(), asyncio.Event()
    events.put_nowait({"type": "http.request", "body": b"", "more_body": False})
    scope = {"method": "DELETE", "path": "/rm", "raw_path": b"/rm", "query_string": b"n=1"}

    async def handle(reader, writer):
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            events.put_nowait({"type": "http.disconnect"})
            await reader.read()
            has_ended.set()

    async with await asyncio.start_server(handle, "127.0.0.1") as server:
        port = server.sockets[0].getsockname()[1]
        fleet.follow(LockHolder("process", "here", str(port), "now", f"127.0.0.1:{port}", "key"))

        proxy = AdminProxy(fleet)
        try:
            await proxy.forward(scope | {"client": None, "headers": []}, events.get, None)
            await has_ended.wait()
        finally:
            await proxy.close()


async def test_times_out_without_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_proxy, "LEADER_WAIT_SECONDS", 0.1)
    codes: list[str] = []
    status, _ = await send_request(FakeLeadership(), "POST", b"{}", codes)
    assert status == 503
    assert codes == [ErrorCode.NO_LEADER]


async def test_handles_request_locally_after_takeover() -> None:
    fleet, bodies = FakeLeadership(), []

    async def admin(scope: Any, receive: Any, send: Any) -> None:
        bodies.append((await receive())["body"])
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"mine", "more_body": False})

    def begin() -> None:
        fleet.admin = admin
        fleet.follow(None)

    asyncio.get_running_loop().call_later(0.01, begin)
    assert await send_request(fleet, "POST", b"{}") == (200, b"mine")
    assert bodies == [b"{}"]
