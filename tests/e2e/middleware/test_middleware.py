"""Middleware: host redirects, address lists, rate limits, basic auth, forward auth and header rewriting."""

import json
import socket
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from websockets.sync.client import connect as websocket

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, free_port, replica_command
from tests.support.http2_client import Http2TestClient as Http2Client
from tests.support.messages import find_numbers
from tests.support.middleware_rig import (
    ANN_CREDENTIALS,
    ANN_ENTRY,
    BROWSER_HEADERS,
    MultiServiceLoadBalancer,
    get_header_values,
    get_received_header,
    make_basic_auth_header,
    make_user_entry,
)
from tests.support.raw import connect, parse_statuses, read_all, read_until, send_and_read_all
from tests.support.variants import H2C, VARIANTS

REMOTE_USER_SPELLINGS = ["Remote-User", "remote-user", "REMOTE_USER", "Remote.User", "remote~user"]
LONG_PASSWORD = "x" * 100
VERIFY_URL = "service://auth/verify?realm=1"
SESSION = {"Cookie": "session=bob"}


@pytest.fixture(scope="module", params=VARIANTS)
def lb(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[MultiServiceLoadBalancer]:
    folder = tmp_path_factory.mktemp("front")
    (folder / "users").write_text(
        f"# staff\r\n\r\n{make_user_entry('jörg', 'pä:ss')}\r\n{make_user_entry('long', LONG_PASSWORD)}",
        "utf-8-sig",
    )
    named = ["Remote-User", "Remote-Groups", "X-Seen"]
    services = {
        "shop": {
            "host": ["shop.example", "keep.old.example"],
            "redirect_host": ["www.shop.example", "*.old.example"],
            "request_header": ["X-Tenant: a", "X-Tenant: b", "X-Debug:", "Host: inner"],
            "answer_header": ["X-Frame-Options: DENY", "Server:"],
            "private": ["/inner"],
        },
        "office": {"allow": ["192.0.2.0/24", "2001:db8::/32"], "basic_auth": [ANN_ENTRY], "replicas": 0},
        "slow": {"rate_limit": "2/h", "rate_burst": 3, "basic_auth": [ANN_ENTRY], "replicas": 0},
        "staging": {"basic_auth": [ANN_ENTRY], "basic_auth_file": str(folder / "users")},
        "auth": {"replicas": 2},
        "wiki": {"forward_auth": VERIFY_URL, "forward_auth_header": named},
        "api": {"forward_auth": VERIFY_URL, "forward_auth_header": ["Authorization", "X-Seen"]},
        "closed": {"forward_auth": f"http://127.0.0.1:{free_port()}/verify?key=hidden", "replicas": 0},
        "loop": {"forward_auth": "service://auth/", "replicas": 0},
        "chat": {
            "basic_auth": [ANN_ENTRY],
            "command": replica_command("websockets_echo"),
            "answer_header": ["X-A: 1"],
        },
        "talk": {"forward_auth": VERIFY_URL, "command": replica_command("websockets_echo")},
    }
    options = (*VARIANTS[request.param], "--trusted-proxies", "127.0.0.2")
    with MultiServiceLoadBalancer(folder, services, *options) as running:  # type: ignore[arg-type]
        yield running
    unwanted = ("Traceback", LogCode.INTERNAL_ERROR, "Unclosed", "sesame", "hidden", "$2b$")
    assert [record for record in running.read_log() if any(word in str(record) for word in unwanted)] == []


def send_via_trusted_proxy(lb: MultiServiceLoadBalancer, site: str, client: str, *lines: str) -> bytes:
    """Send a request as a trusted proxy does."""
    with socket.create_connection(("127.0.0.1", lb.port), WAIT_TIMEOUT, ("127.0.0.2", 0)) as connection:
        head = ["GET / HTTP/1.1", f"Host: {site}.example", f"X-Forwarded-For: {client}", *lines]
        connection.sendall("\r\n".join([*head, "Connection: close", "", ""]).encode())
        return read_all(connection)


def send_http2(
    lb: LoadBalancer, site: str, headers: Mapping[str, str] | None = None, body: bytes | None = None
) -> tuple[int, bytes]:
    """Send a GET, or a POST if there is a body, over HTTP/2. Return the status and the body."""
    method = "GET" if body is None else "POST"
    pseudo_headers = {":method": method, ":scheme": "http", ":authority": f"{site}.example", ":path": "/"}
    fields = [*pseudo_headers.items(), *(headers or {}).items()]
    with Http2Client(lb.port) as client:
        return client.read_response(
            client.send_request([(name.lower().encode(), value.encode()) for name, value in fields], body)
        )


# Hosts, addresses and rate limits


@pytest.mark.parametrize(
    ("host", "to"),
    [
        ("www.shop.example", "shop.example"),
        ("WWW.Shop.Example.:8080", "shop.example:8080"),
        ("a.old.example", "shop.example"),
        ("www.shop.example:1;x", "shop.example"),
    ],
)
def test_redirects_to_canonical_host(lb: MultiServiceLoadBalancer, host: str, to: str) -> None:
    reply = lb.call("POST", "//cart/a%20b?x=1&y=%2F", b"a=1", {"Host": host})
    assert (reply.status, reply.headers["Location"]) == (308, f"http://{to}//cart/a%20b?x=1&y=%2F")
    assert reply.headers["X-Frame-Options"] == "DENY"
    assert lb.get("shop").status == lb.get("keep.old").status == 200
    lb.wait_for_rejection("shop", "redirect-host")


def test_address_list_precedes_basic_auth(lb: MultiServiceLoadBalancer) -> None:
    forged = {"X-Forwarded-For": "192.0.2.7", "X-Real-IP": "192.0.2.7", "Forwarded": "for=192.0.2.7"}
    refused = lb.get("office", "/", {**ANN_CREDENTIALS, **forged})
    assert (refused.status, refused.error_code) == (403, ErrorCode.ADDRESS_NOT_ALLOWED)
    assert "127.0.0.1" in refused.json["message"]
    clients = ["192.0.2.7", "::ffff:192.0.2.7", "2001:db8::1", "198.51.100.1", "192.0.2.7, 198.51.100.1", "?"]
    assert [parse_statuses(send_via_trusted_proxy(lb, "office", one)) for one in clients] == [[401]] * 3 + [
        [403]
    ] * 3
    lb.wait_for_rejection("office", "allow")


@pytest.mark.smoke
@pytest.mark.linux("several loopback addresses")
def test_rate_limit_sets_retry_after(lb: MultiServiceLoadBalancer) -> None:
    request = b"GET / HTTP/1.1\r\nHost: slow.example\r\n\r\n"
    responses = send_and_read_all(
        lb, request * 4 + request.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n")
    )
    assert parse_statuses(responses) == [401, 401, 401, 429, 429]  # Guesses count, too.
    assert 1700 < int(responses.rpartition(b"retry-after: ")[2][:4]) <= 1800
    assert parse_statuses(send_via_trusted_proxy(lb, "slow", "192.0.2.9")) == [401]
    lb.wait_for_rejection("slow", "rate-limit")


# Basic auth


@pytest.mark.parametrize(
    "headers",
    [
        {},
        make_basic_auth_header("ann", "wrong"),
        make_basic_auth_header("ann", ""),
        make_basic_auth_header("ann", "sesame\0"),
        make_basic_auth_header("nobody", "sesame"),
        make_basic_auth_header("ANN", "sesame"),
        {"Authorization": "Basic !"},
        {"Authorization": "Basic YW5u"},
        {"Authorization": "Bearer " + ANN_CREDENTIALS["Authorization"][6:]},
        {"Proxy-Authorization": ANN_CREDENTIALS["Authorization"], "Remote-User": "ann"},
    ],
)
def test_rejects_invalid_credentials(lb: MultiServiceLoadBalancer, headers: dict[str, str]) -> None:
    assert (
        lb.get("staging", "/", ANN_CREDENTIALS).status == 200
    )  # Cache the valid credentials, which must not let anyone else in.
    reply = lb.get("staging", "/", headers)
    assert (reply.status, reply.json["status"]) == (401, "failure")
    assert reply.headers["WWW-Authenticate"] == 'Basic realm="staging", charset="UTF-8"'
    page = lb.get("staging", "/", {**headers, **BROWSER_HEADERS})
    assert reply.error_code is page.error_code is ErrorCode.BASIC_AUTH_REQUIRED
    assert b"<title>401" in page.body


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("name", "password"), [("ann", "sesame"), ("jörg", "pä:ss"), ("long", LONG_PASSWORD)]
)
def test_forwards_user_name_without_password(lb: MultiServiceLoadBalancer, name: str, password: str) -> None:
    for _ in range(2):  # The second request hits the cache.
        reply = lb.get("staging", "/", make_basic_auth_header(name, password))
        assert get_received_header(reply, "Remote-User") == [name.encode().decode("latin-1")]
        assert not get_received_header(reply, "Authorization")
        assert get_received_header(reply, "X-Request-Id")


@pytest.mark.parametrize(("site", "name"), [("staging", "ann"), ("wiki", "bob")])
@pytest.mark.parametrize("late", [False, True])
def test_strips_forged_identity_headers(
    lb: MultiServiceLoadBalancer, site: str, name: str, late: bool
) -> None:
    forged = [
        f"{one}: root"
        for one in (*REMOTE_USER_SPELLINGS, "X-Forwarded-For", "X_Forwarded_For", "X-Forwarded-User")
    ]
    forged += ["Authorization: Bearer root"] * 2 if site == "staging" else ["Remote_Groups: root"]
    head = [
        "POST / HTTP/1.1",
        f"Host: {site}.example",
        *forged,
        f"Authorization: {ANN_CREDENTIALS['Authorization']}",
    ]
    head += ["Cookie: session=bob", "Connection: close, Remote-User", "Transfer-Encoding: chunked"]
    head += ["Expect: 100-continue"] * late
    with connect(lb) as connection:
        connection.sendall("\r\n".join([*head, "", ""]).encode())
        if late:  # The replica has the head before the trailers come.
            assert b" 100 " in read_until(connection, b"\r\n\r\n")
        connection.sendall("\r\n".join(["1", "x", "0", *forged, "X-Sum: 1", "", ""]).encode())
        received = json.loads(read_all(connection).partition(b"\r\n\r\n")[2])
    assert "root" not in str(received)
    assert (get_header_values(received, "Remote-User"), get_header_values(received, "X-Forwarded-For")) == (
        [name],
        ["127.0.0.1"],
    )
    assert [one.lower() for one in received["trailers"]] in (["x-sum: 1"], [])  # Hypercorn has none.


def test_request_body_waits_for_authentication(lb: MultiServiceLoadBalancer) -> None:
    for site, headers in (("staging", make_basic_auth_header("jörg", "pä:ss")), ("wiki", SESSION)):
        reply = lb.call("POST", "/", b"x" * 3_000_000, {"Host": f"{site}.example", **headers})
        assert reply.json["length"] == 3_000_000
    head = b"PUT / HTTP/1.1\r\nHost: staging.example\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n"
    with connect(lb) as connection:
        connection.sendall(head)
        assert parse_statuses(read_until(connection, b"\r\n\r\n")) == [401]


def test_middleware_applies_to_http2(lb: MultiServiceLoadBalancer) -> None:
    forged = dict.fromkeys(REMOTE_USER_SPELLINGS, "root")
    sites = ("staging", "wiki", "office", "www.shop")
    assert [send_http2(lb, site)[0] for site in sites] == [401, 302, 403, 308]
    for site, credentials, name in (
        ("staging", ANN_CREDENTIALS, "ann"),
        ("wiki", {"Cookie": "session=bob"}, "bob"),
    ):
        status, body = send_http2(lb, site, {**credentials, "Content-Length": "3", **forged}, b"a=1")
        assert (status, get_header_values(json.loads(body), "Remote-User")) == (200, [name])


@pytest.mark.parametrize(
    ("site", "status", "headers"), [("chat", 401, ANN_CREDENTIALS), ("talk", 302, SESSION)]
)
def test_middleware_applies_to_websockets(
    lb: MultiServiceLoadBalancer, site: str, status: int, headers: dict[str, str]
) -> None:
    url = f"ws://{site}.example/"
    handshake = {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Version": "13"}
    assert lb.get(site, "/", {**handshake, "Sec-WebSocket-Key": "A" * 22 + "=="}).status == status
    with websocket(url, sock=connect(lb), additional_headers=headers, open_timeout=WAIT_TIMEOUT) as chat:
        chat.send("hello")
        assert "hello" in str(chat.recv(WAIT_TIMEOUT))
        assert chat.response is not None
        received = [*chat.response.headers.raw_items()]
        assert received.count(("X-A", "1")) + received.count(("Set-Cookie", "session=bob; Max-Age=60")) == 1


def test_middleware_applies_to_grpc(lane: str, tmp_path: Path) -> None:
    options = (
        "--basic-auth",
        ANN_ENTRY,
        "--compress",
        "--answer-header",
        "X-A: 1",
        "--env",
        f"GRPC_LOG={tmp_path}/log",
    )
    with (
        LoadBalancer("--lane", lane, *H2C, *options, replicas=1) as lb,
        grpc.insecure_channel(f"127.0.0.1:{lb.port}") as channel,
    ):
        call, password = (
            channel.unary_unary("/test.Calls/One"),
            ("authorization", ANN_CREDENTIALS["Authorization"]),
        )
        with pytest.raises(grpc.RpcError) as refused:
            call(b"hello", timeout=WAIT_TIMEOUT)
        assert refused.value.code() is grpc.StatusCode.UNAUTHENTICATED
        response, outcome = call.with_call(b"ab" * 999, timeout=WAIT_TIMEOUT, metadata=(password,))
        assert (response, dict(outcome.initial_metadata())["x-a"]) == (b"ba" * 999, "1")


# Forward auth


def test_forward_auth_relays_redirect_and_cookies(lb: MultiServiceLoadBalancer) -> None:
    # The service's cookie must not be sent with the next auth request.
    assert lb.get("wiki", "/", SESSION).status == 200
    reply = lb.get("wiki", "/a?b=c", {**BROWSER_HEADERS, "Remote-User": "bob"})
    assert (reply.status, reply.body) == (302, b"<a>Found</a>")
    assert reply.headers["Location"] == "https://auth.example/?rd=http%3A%2F%2Fwiki.example%2Fa%3Fb%3Dc"
    assert reply.headers.get_all("Set-Cookie") == ["state=1", "nonce=2"]
    assert len(reply.headers.get_all("Date", [])) == len(reply.headers.get_all("Content-Length", [])) == 1
    lb.wait_for_rejection("wiki", "forward-auth")


def test_forward_auth_ignores_forged_headers(lb: MultiServiceLoadBalancer) -> None:
    claims = ["X-Forwarded-Uri", "X-Forwarded-Method", "X-Original-URL", "X_Original_Uri", "Remote-User"]
    headers = {
        "Host": "wiki.example",
        "If-None-Match": "public",
        **dict.fromkeys(claims, "public"),
        **SESSION,
    }
    reply = lb.call("PUT", "/a?b=c", b"body", {**headers, "X-Api-Key": "7"})
    auth_request = json.loads(get_received_header(reply, "X-Seen")[0])
    assert "public" not in str(auth_request)
    assert auth_request["line"] == "GET /verify?realm=1 HTTP/1.1"
    received = [
        get_header_values(auth_request, f"X-Forwarded-{one}")
        for one in ("Method", "Proto", "Host", "Uri", "For")
    ]
    assert received == [["PUT"], ["http"], ["wiki.example"], ["/a?b=c"], ["127.0.0.1"]]
    assert (
        get_header_values(auth_request, "X-Api-Key"),
        get_header_values(auth_request, "Content-Length"),
    ) == (["7"], [])
    assert (get_received_header(reply, "Remote-Groups"), get_received_header(reply, "Remote-Email")) == (
        ["staff"],
        [],
    )
    assert reply.headers["Set-Cookie"] == "session=bob; Max-Age=60"

    response = send_via_trusted_proxy(
        lb, "wiki", "192.0.2.1, 192.0.2.2", "X-Forwarded-Uri: /public", "X-Forwarded-Host: public"
    )
    assert b"public" not in response
    assert b'["X-Forwarded-For", "192.0.2.2"]' in response


def test_forward_auth_strips_headers_it_does_not_set(lb: MultiServiceLoadBalancer) -> None:
    reply = lb.get(
        "wiki", "/", {"Cookie": "session=nameless", "Remote-User": "root", "Remote-Groups": "root"}
    )
    assert get_received_header(reply, "Remote-User") == get_received_header(reply, "Remote-Groups") == []


def test_forward_auth_can_replace_authorization(lb: MultiServiceLoadBalancer) -> None:
    reply = lb.get("api", "/", {**SESSION, "Authorization": "Bearer own", "Remote-User": "root"})
    assert (get_received_header(reply, "Authorization"), get_received_header(reply, "Remote-User")) == (
        ["Bearer issued"],
        [],
    )
    assert get_header_values(json.loads(get_received_header(reply, "X-Seen")[0]), "Authorization") == [
        "Bearer own"
    ]


def test_forward_auth_fails_closed(lb: MultiServiceLoadBalancer) -> None:
    assert lb.get("closed", "/", SESSION).status == 502
    assert "Cannot connect" in lb.wait_for(LogCode.FORWARD_AUTH_FAILED)["reason"]


def test_forward_auth_detects_loop(lb: MultiServiceLoadBalancer) -> None:
    assert lb.get("loop", "/", {"X-Loadbalancer-Question": "1"}).status == 508


def test_auth_service_restart_loses_no_request(lb: MultiServiceLoadBalancer) -> None:
    def get_ids() -> set[str]:
        return {row["id"] for row in lb.call("GET", "/lb/services/auth/replicas").json["message"]["replicas"]}

    old_ids = get_ids()
    with ThreadPoolExecutor(1) as pool:
        restart = pool.submit(lb.run_cli, "restart", "--service", "auth")
        responses: list[int] = []
        while not restart.done() and len(responses) < 10_000:
            responses.append(lb.get("wiki", "/", SESSION).status)
    restart.result()
    assert len(get_ids() - old_ids) == 2
    assert set(responses) == {200}


def test_external_auth_service_and_its_outage(tmp_path: Path) -> None:
    auth = LoadBalancer("--command", replica_command("shop"), "--trusted-proxies", "127.0.0.1", replicas=1)
    options = {"forward_auth": f"http://localhost:{auth.port}/verify", "forward_auth_header": ["Remote-User"]}
    with MultiServiceLoadBalancer(tmp_path, {"wiki": options}) as lb:
        with auth:
            assert get_received_header(lb.get("wiki", "/", SESSION), "Remote-User") == ["bob"]
            assert lb.get("wiki").status == 302
        assert {lb.get("wiki", "/", SESSION).status for _ in range(5)} == {502}
        eventually(lambda: lb.get_service_status("wiki")["state"] == "failing", "the state tells of it")
        assert "--forward-auth" in lb.run_cli("status", "--json")


# Headers


def test_headers_are_set_and_removed_in_both_directions(lb: MultiServiceLoadBalancer) -> None:
    reply = lb.get("shop", "/", {"x_tenant": "c", "X-Tenant": "d", "X.Debug": "1", "X-Other": "e"})
    received = [
        get_received_header(reply, name)
        for name in ("X-Tenant", "X-Debug", "X-Other", "Host", "X-Forwarded-Host")
    ]
    assert received == [["a", "b"], [], ["e"], ["inner"], ["shop.example"]]
    assert (reply.headers["X-Frame-Options"], reply.headers["Server"]) == ("DENY", None)
    generated = lb.get("shop", "/inner")
    assert (generated.status, generated.headers["X-Frame-Options"]) == (404, "DENY")


def test_middleware_combines_with_routing_options(tmp_path: Path) -> None:
    others = {"path": "/app", "strip_path": True, "sticky": "seat", "max_concurrency": 1, "replicas": 2}
    middleware = {
        "basic_auth": ANN_ENTRY,
        "compress": True,
        "forward_auth": VERIFY_URL,
        "forward_auth_header": "X-Seen",
    }
    with (
        MultiServiceLoadBalancer(tmp_path, {"shop": {**others, **middleware}, "auth": {}}) as lb,
        ThreadPoolExecutor(8) as pool,
    ):
        assert lb.get("shop", "/app/a").status == 401
        for reply in pool.map(lambda _: lb.get("shop", "/app/a", {**ANN_CREDENTIALS, **SESSION}), range(16)):
            assert (
                get_received_header(reply, "Remote-User"),
                get_received_header(reply, "X-Forwarded-Prefix"),
            ) == (["ann"], ["/app"])
            auth_request = json.loads(get_received_header(reply, "X-Seen")[0])
            assert (reply.json["line"], get_header_values(auth_request, "X-Forwarded-Uri")) == (
                "GET /a HTTP/1.1",
                ["/app/a"],
            )
            cookies = [one.partition("=")[0] for one in reply.headers.get_all("Set-Cookie", [])]
            assert cookies == ["seat", "session"]


def test_status_and_metrics_list_middleware(lb: MultiServiceLoadBalancer) -> None:
    lb.get("staging")
    lb.wait_for_rejection("staging", "basic-auth")
    (middleware,) = lb.get_service_status("staging")["front"]
    assert (middleware["rule"], find_numbers(middleware["value"])) == ("basic-auth", [3])
    assert lb.get_service_status("shop")["front"][1] == {
        "rule": "request-header",
        "value": "X-Tenant, X-Debug, Host",
        "refused": None,
    }
    assert lb.get_service_status("auth")["front"] == []
    assert (
        b'lb_refused_requests_total{rule="basic-auth",service="staging"}'
        in lb.call("GET", "/lb/metrics").body
    )
