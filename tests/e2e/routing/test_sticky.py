"""Sticky sessions and private paths, in both lanes and with proxy processes."""

import asyncio
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.cookies import SimpleCookie

import pytest
from websockets.asyncio.client import connect

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.loader.sources import load_settings
from loadbalancer.platform.control.service_settings import describe_affinity_risk
from loadbalancer.proxy.dispatch.sticky import compute_cookie_value
from tests.support.harness import WAIT_TIMEOUT, HttpResponse, LoadBalancer, eventually
from tests.support.messages import parse_error
from tests.support.raw import read_all, send_and_read_all
from tests.support.sticky import OPTIONS, make_sticky_headers
from tests.support.variants import VARIANTS

NAMES = ("Server-1", "Server-2", "Server-3")


@pytest.fixture(scope="module", params=VARIANTS)
def lb(request: pytest.FixtureRequest) -> Iterator[LoadBalancer]:
    with LoadBalancer(
        *OPTIONS, *VARIANTS[request.param], "--retry-on", "idempotency-key", replicas=3
    ) as running:
        if request.param == "workers":
            running.wait_for(LogCode.WORKERS_READY)
        yield running


class Browser:
    """Keeps the cookies that it receives and sends them back, like a browser."""

    def __init__(self, lb: LoadBalancer) -> None:
        self.lb = lb
        self.cookies: dict[str, str] = {}

    def get(self, path: str) -> HttpResponse:
        cookies = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        reply = self.lb.call("GET", path, headers={"Cookie": cookies} if cookies else {})
        for header in reply.headers.get_all("Set-Cookie", []):
            for name, morsel in SimpleCookie(header).items():
                self.cookies[name] = morsel.value
        return reply


def get_sticky_cookie(reply: HttpResponse) -> str | None:
    """Return the sticky cookie that a response sets, or None."""
    found = [value for value in reply.headers.get_all("Set-Cookie", []) if value.startswith("seat=")]
    assert len(found) <= 1
    return found[0] if found else None


def log_in(lb: LoadBalancer, count: int) -> list[Browser]:
    browsers = [Browser(lb) for _ in range(count)]
    for number, browser in enumerate(browsers):
        assert browser.get(f"/login?user={number}").status == 200
    return browsers


def get_session_replica(browser: Browser, number: int) -> str:
    """Return the replica on which a user is still logged in."""
    reply = browser.get("/me")
    assert reply.status == 200, f"user {number} is logged out"
    assert get_sticky_cookie(reply) is None
    user, _, name = reply.body.decode().partition("@")
    assert user == str(number)
    return name


# Sticky sessions


@pytest.mark.smoke
def test_thirty_users_stay_logged_in(lb: LoadBalancer) -> None:
    browsers = log_in(lb, 30)
    with ThreadPoolExecutor(3) as three:
        for number, browser in enumerate(browsers):
            assert (
                len(set(three.map(lambda _, b=browser, n=number: get_session_replica(b, n), range(2)))) == 1
            )
    spread = Counter(browser.cookies["seat"] for browser in browsers)
    assert len(spread) == 3, "new clients go to all replicas"


def test_cookie_is_set_once_and_opaque(lb: LoadBalancer) -> None:
    reply = lb.call("GET", "/")
    name = reply.json["replica"]
    assert (
        get_sticky_cookie(reply)
        == f"seat={compute_cookie_value(name).decode()}; Path=/; HttpOnly; SameSite=Lax"
    )
    again = lb.call("GET", "/", headers=make_sticky_headers(name))
    assert again.json["replica"] == name
    assert get_sticky_cookie(again) is None
    assert again.json["cookies"] == {"seat": compute_cookie_value(name).decode()}, "the replica gets it too"


def test_cookie_is_set_for_every_status(lb: LoadBalancer) -> None:
    for method, status in (("GET", 304), ("GET", 204), ("HEAD", 200), ("POST", 500)):
        path = f"/?status={status}"
        assert get_sticky_cookie(lb.call(method, path)) is not None
        assert get_sticky_cookie(lb.call(method, path, headers=make_sticky_headers("Server-2"))) is None


def test_generated_responses_set_no_cookie(lb: LoadBalancer) -> None:
    assert get_sticky_cookie(lb.call("GET", "/lb/health")) is None
    assert get_sticky_cookie(lb.call("GET", "/cluster/x")) is None


async def test_websocket_handshake_sets_and_honors_cookie(lb: LoadBalancer) -> None:
    url = f"ws://127.0.0.1:{lb.port}/ws"
    async with connect(url) as first:
        assert first.response is not None
        given = SimpleCookie(first.response.headers["Set-Cookie"])["seat"].value
        name = await first.recv()
        assert given == compute_cookie_value(str(name)).decode()
        async with connect(url, additional_headers=make_sticky_headers(str(name))) as second:
            assert second.response is not None
            assert "Set-Cookie" not in second.response.headers
            assert await second.recv() == name


def test_retries_post_only_with_idempotency_key(lb: LoadBalancer) -> None:
    lost = lb.call("POST", "/order?break=Server-1", b"x" * 1000, headers=make_sticky_headers("Server-1"))
    assert lost.status == 502
    key = {"Idempotency-Key": "7e0b9a52", **make_sticky_headers("Server-1")}
    done = lb.call("POST", "/order?break=Server-1", b"x" * 1000, headers=key)
    assert (done.status, done.body.split()[1:]) == (200, [b"got", b"1000"])
    assert get_sticky_cookie(done) is None, "its replica is in rotation: the client goes back to it"
    large = lb.call("POST", "/order?break=Server-1", bytes(500_000), headers=key)
    assert large.status == 502, "the body is too large to be kept"


def test_ejection_moves_only_the_visitors_whose_requests_fail() -> None:
    with LoadBalancer(*OPTIONS, "--eject-after", "1", "--eject-time", "300", "--workers", "2") as lb:
        (user,) = log_in(lb, 1)
        name = get_session_replica(user, 0)

        def is_released() -> bool:
            reply = lb.call("GET", "/?status=500", headers=make_sticky_headers(name))
            return "Max-Age=0" in (get_sticky_cookie(reply) or "")

        eventually(is_released, "a visitor whose request fails on the ejected replica may leave it")
        assert lb.state()[name]["state"] == "down"
        assert {get_session_replica(user, 0) for _ in range(10)} == {name}


# Private paths


def test_private_path_is_404(lb: LoadBalancer) -> None:
    """`tests/unit/proxy/message/test_private_paths.py` has all spellings."""
    for target in ("/cluster", "/%63luster/x?y", "//cluster//x", "/x/../cluster", "http://elsewhere/cluster"):
        for more in (b"", f"Cookie: {make_sticky_headers('Server-1')['Cookie']}\r\n".encode()):
            head = b"GET %b HTTP/1.1\r\nHost: x\r\n%bConnection: close\r\n\r\n" % (target.encode(), more)
            response = send_and_read_all(lb, head)
            assert parse_error(response) == (404, ErrorCode.NOT_FOUND)
            assert b'{"message": "<Error> ' in response
            assert response.rstrip().endswith(b'", "status": "failure"}')
    for target in ("/clusters", "/x/cluster", "/x?y=/cluster"):
        assert lb.call("GET", target).json["target"] == target


def test_pipelined_private_requests(lb: LoadBalancer) -> None:
    count = 900
    with socket.create_connection(("127.0.0.1", lb.port), timeout=WAIT_TIMEOUT) as connection:
        request = b"GET /cluster HTTP/1.1\r\nHost: x\r\n\r\n"
        last = b"GET /cluster HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
        sender = threading.Thread(target=connection.sendall, args=(request * (count - 1) + last,))
        sender.start()
        responses = read_all(connection)
        sender.join()
    assert responses.count(b"HTTP/1.1 404 ") == count


async def test_private_path_rejects_websocket_and_upload(lb: LoadBalancer) -> None:
    with pytest.raises(Exception, match="404"):
        async with connect(f"ws://127.0.0.1:{lb.port}/cluster/ws"):
            pass
    reply = await asyncio.to_thread(lb.call, "POST", "/cluster/x", bytes(300_000))
    assert reply.status == 404


# Startup warning


@pytest.mark.parametrize(
    ("options", "moves"),
    [
        ({"hash_on": "cookie:sid"}, True),
        ({"hash_on": "client-ip"}, True),
        ({"hash_on": "header:X-User"}, True),
        ({"hash_on": "cookie:sid", "sticky": "seat"}, False),
        ({"hash_on": "cookie:sid", "load_factor": "0"}, False),
        ({"hash_on": "cookie:sid", "policy": "random"}, False),
        ({"hash_on": "path"}, False),
    ],
)
def test_detects_unstable_affinity(options: dict[str, str], moves: bool) -> None:
    assert bool(describe_affinity_risk(load_settings(options, None, {}))) is moves


def test_warns_about_unstable_affinity() -> None:
    with LoadBalancer("--hash-on", "client-ip", replicas=0) as lb:
        assert "--sticky" in lb.wait_for(LogCode.AFFINITY_NOT_GUARANTEED)["remedy"]


# Replica removal


def test_deployment_keeps_affinity(lb: LoadBalancer) -> None:
    browsers = log_in(lb, 9)
    homes = [get_session_replica(browser, number) for number, browser in enumerate(browsers)]
    assert lb.call("POST", "/lb/deploy", {"bake": 0, "batch": 3}).status == 202
    while lb.call("GET", "/lb/deploy").json["message"]["state"] != "done":
        reply = browsers[0].get("/")
        assert (reply.json["replica"], get_sticky_cookie(reply)) == (homes[0], None)
    for browser, home in zip(browsers, homes, strict=True):
        reply = browser.get("/me")
        assert (reply.status, get_sticky_cookie(reply)) == (401, None), (
            "the memory of the old replica is gone"
        )
        assert browser.get("/").json["replica"] == home


def test_removed_replica_reassigns_its_clients(lb: LoadBalancer) -> None:
    browsers = log_in(lb, 12)
    homes = [get_session_replica(browser, number) for number, browser in enumerate(browsers)]
    gone = homes[0]
    assert lb.call("DELETE", "/rm", {"n": 1, "hostnames": [gone]}).status == 200
    for number, browser in enumerate(browsers):
        if homes[number] != gone:
            assert get_session_replica(browser, number) == homes[number]
        else:
            before = browser.cookies["seat"]
            reply = browser.get("/me")
            assert (reply.status, get_sticky_cookie(reply) is None) == (401, False)
            assert browser.cookies["seat"] != before
            browser.get(f"/login?user={number}")
            get_session_replica(browser, number)
    assert lb.call("POST", "/add", {"n": 1, "hostnames": [gone]}).status == 200  # Other tests need it.
