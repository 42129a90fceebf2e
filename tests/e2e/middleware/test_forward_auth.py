"""Forward auth: what the authentication service receives, and how its response is handled."""

import json
import socketserver
import threading
from collections.abc import Iterator

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.middleware_rig import MultiServiceLoadBalancer, get_header_values, get_received_header
from tests.support.raw import send_and_read_all
from tests.support.variants import VARIANTS


class AuthServer(socketserver.ThreadingTCPServer):
    """Records the raw bytes of each request, and sends the response that a test has set."""

    daemon_threads = True
    last_request = b""
    response = b""

    def respond_with(self, *headers: bytes, status: int = 200, extra: bytes = b"") -> None:
        lines = [b"HTTP/1.1 %d X" % status, b"Content-Length: 0", *headers, b"", extra]
        self.response = b"\r\n".join(lines)


class AuthHandler(socketserver.StreamRequestHandler):
    server: AuthServer

    def handle(self) -> None:
        head = b""
        for line in self.rfile:
            head += line
            if line == b"\r\n":
                self.server.last_request, head = head, b""
                self.wfile.write(self.server.response)


@pytest.fixture(scope="module")
def auth() -> Iterator[AuthServer]:
    with AuthServer(("127.0.0.1", 0), AuthHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(autouse=True)
def allow_by_default(auth: AuthServer) -> None:
    auth.respond_with()


@pytest.fixture(scope="module", params=VARIANTS)
def lb(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, auth: AuthServer
) -> Iterator[MultiServiceLoadBalancer]:
    app = {
        "forward_auth": f"http://127.0.0.1:{auth.server_address[1]}/check",
        "forward_auth_header": ["X-authentik-*", "X-Forwarded-*"],
        "answer_header": [
            'Cache-Control: Public, max-age=60, s-maxage=600, private="a, b", no-transform',
            "CDN-Cache-Control: max-age=600",
        ],
    }
    with MultiServiceLoadBalancer(
        tmp_path_factory.mktemp("auth"), {"app": app}, *VARIANTS[request.param]
    ) as running:
        yield running


def send(lb: MultiServiceLoadBalancer, *headers: bytes, body: bytes = b"") -> dict[str, list[list[str]]]:
    """Send raw headers, and return what the application received."""
    head = [b"POST / HTTP/1.1", b"Host: app.example", b"Connection: close", *headers, b"", body]
    received: dict[str, list[list[str]]] = json.loads(
        send_and_read_all(lb, b"\r\n".join(head)).partition(b"\r\n\r\n")[2]
    )
    return received


@pytest.mark.smoke
@pytest.mark.parametrize(
    "headers",
    [
        [b"Authorization: Bearer first", b"authorization: Bearer second"],
        [b"Content-Type: application/json"],
        [b"Sec-WebSocket-Protocol: bearer, token"],
        [b"X-Tenant: caf\xe9\xff"],
    ],
)
def test_service_sees_the_headers_of_the_application(
    lb: MultiServiceLoadBalancer, auth: AuthServer, headers: list[bytes]
) -> None:
    received = send(lb, *headers)
    name = headers[0].partition(b":")[0].decode()
    expected = [line.partition(b": ")[2].decode("latin-1") for line in headers]
    auth_headers = [line.split(": ", 1) for line in auth.last_request.decode("latin-1").split("\r\n")[1:-2]]
    assert get_header_values({"headers": auth_headers}, name) == get_header_values(received, name) == expected


def test_url_overrides_reach_neither_the_service_nor_the_application(
    lb: MultiServiceLoadBalancer, auth: AuthServer
) -> None:
    received = send(lb, b"X-Original-URL: /secret", b"X_Rewrite_Url: /secret")
    assert "/secret" not in str(received)
    assert b"/secret" not in auth.last_request


def test_wildcard_passes_the_headers_of_the_service_only(
    lb: MultiServiceLoadBalancer, auth: AuthServer
) -> None:
    auth.respond_with(b"X-Authentik-Username: ann", b"X-Forwarded-User: ann", b"X-Forwarded-For: 192.0.2.1")
    forged = [b"X-authentik-username: root", b"x_authentik_groups: root"]
    trailers = b"\r\n".join([b"1\r\nx\r\n0", *forged, b"\r\n"])
    received = send(lb, *forged, b"X-Authentikit: 1", b"Transfer-Encoding: chunked", body=trailers)
    assert "root" not in str(received)
    names = ("X-authentik-username", "X-Forwarded-User", "X-Forwarded-For", "X-Authentikit")
    assert [get_header_values(received, name) for name in names] == [["ann"], ["ann"], ["127.0.0.1"], ["1"]]


def test_cookie_of_the_service_makes_the_response_private(
    lb: MultiServiceLoadBalancer, auth: AuthServer
) -> None:
    assert lb.get("app").headers["Cache-Control"].startswith("Public")
    auth.respond_with(b"Set-Cookie: session=1")
    headers = lb.get("app").headers
    assert headers.get_all("Cache-Control") == ["private, max-age=60, no-transform"]
    assert (headers["Set-Cookie"], headers["CDN-Cache-Control"]) == ("session=1", None)

    auth.respond_with(b"Set-Cookie: state=1", b"Cache-Control: public", status=302)
    headers = lb.get("app").headers
    assert headers.get_all("Set-Cookie") == ["state=1"]
    assert headers["Cache-Control"].startswith("private")
    assert "public" not in headers["Cache-Control"].lower()


def test_oversized_header_is_logged_with_the_limit(lb: MultiServiceLoadBalancer, auth: AuthServer) -> None:
    auth.respond_with(b"X-Authentik-Jwt: " + b"x" * 32768)
    assert get_received_header(lb.get("app"), "X-Authentik-Jwt") == ["x" * 32768]
    auth.respond_with(b"X-Authentik-Jwt: " + b"x" * 32769)
    assert lb.get("app").status == 502
    reason = lb.wait_for(LogCode.FORWARD_AUTH_FAILED)["reason"]
    assert "32768" in reason
    assert "X-Authentik-Jwt" in reason
    assert "xxx" not in reason


def test_surplus_response_does_not_admit_the_next_request(
    lb: MultiServiceLoadBalancer, auth: AuthServer
) -> None:
    auth.respond_with(status=401, extra=b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
    assert {lb.get("app").status for _ in range(6)} == {401}


def test_ambiguous_paths_are_rejected_and_others_pass_unchanged(lb: MultiServiceLoadBalancer) -> None:
    for path in ("/a/../b", "/a/%2E%2e/b", "/a/./b", "//a", "/a%2fb", "/a%252Fb", "/a\\b", "/a;.css", "/%61"):
        assert lb.get("app", path).status == 400, path
    for path in ("/a%20b", "/caf%C3%A9", "/C%23", "/100%25", "/.well-known/a..b", "/%7Eann/", "/?a=//..%2F"):
        assert lb.get("app", path).json["line"] == f"GET {path} HTTP/1.1"


def test_ambiguous_paths_pass_if_the_service_ignores_paths(tmp_path_factory: pytest.TempPathFactory) -> None:
    app = {"forward_auth": "service://app/verify", "forward_auth_ignores_path": True}
    with MultiServiceLoadBalancer(tmp_path_factory.mktemp("auth"), {"app": app}) as lb:
        assert lb.get("app", "/a%2Fb//c").status == 302
        assert lb.get("app", "/a%2Fb//c", {"Cookie": "session=ann"}).json["line"] == "GET /a%2Fb//c HTTP/1.1"
