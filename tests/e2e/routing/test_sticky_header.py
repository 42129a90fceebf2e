"""Session affinity by a header, on both lanes and with proxy processes."""

from collections.abc import Iterator

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import HttpResponse, LoadBalancer, replica_command
from tests.support.http2_client import POST, Http2TestClient

VARIANTS = {"fast": (), "asgi": ("--lane", "asgi"), "workers": ("--workers", "2")}
OPTIONS = (
    "--sticky",
    "header:tool-session",
    "--policy",
    "round-robin",
    "--command",
    replica_command("header_sessions"),
)


@pytest.fixture(scope="module", params=VARIANTS)
def lb(request: pytest.FixtureRequest) -> Iterator[LoadBalancer]:
    with LoadBalancer(*OPTIONS, *VARIANTS[request.param], replicas=3) as running:
        if request.param == "workers":
            running.wait_for(LogCode.WORKERS_READY)
        yield running


def post(lb: LoadBalancer, session: str | None = None) -> HttpResponse:
    return lb.call("POST", "/mcp", b"{}", {"Tool-Session": session} if session else {})


def test_session_stays_on_its_replica(lb: LoadBalancer) -> None:
    """Each request comes on a new connection, so any proxy process may get it."""
    sessions = {}
    for _ in range(6):
        opened = post(lb)
        name, own = opened.body.decode().split()
        sessions[opened.headers["Tool-Session"]] = name, own
    assert {name for name, _ in sessions.values()} == {"Server-1", "Server-2", "Server-3"}
    for _ in range(3):
        for session, (name, own) in sessions.items():
            reply = post(lb, session)
            assert (reply.status, reply.body.decode()) == (200, f"{name} {own}"), "it sees its own id"
            assert reply.headers["Tool-Session"] == session, "the id is always the same for the client"
            assert "Set-Cookie" not in reply.headers


def test_session_carries_over_to_http2(lb: LoadBalancer) -> None:
    for _ in range(3):
        opened = post(lb)
        with Http2TestClient(lb.port) as client:
            session = (b"tool-session", opened.headers["Tool-Session"].encode())
            assert client.read_response(client.send_request([*POST, session], b"{}")) == (200, opened.body)


@pytest.mark.parametrize("session", ["unknown", "unknown~0123456789abcdef", "~", "a~b~0"])
def test_unknown_session_goes_to_any_replica(lb: LoadBalancer, session: str) -> None:
    reply = post(lb, session)
    assert reply.status == 404
    assert reply.body.decode().split()[1] == session.removesuffix("~0123456789abcdef")


def test_session_works_on_another_load_balancer() -> None:
    """Nothing is remembered, so another load balancer finds the replica as well."""
    with LoadBalancer(*OPTIONS, replicas=3) as first, LoadBalancer(*OPTIONS, replicas=3) as second:
        session = post(first).headers["Tool-Session"]
        names = {post(second, session).body.split()[0] for _ in range(4)}
    assert len(names) == 1
