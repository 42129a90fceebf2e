"""Unknown methods and raw bytes in a target are forwarded, but get around no access control."""

import random
import re
from urllib.parse import unquote_to_bytes

import pytest

from loadbalancer.errors import LoadBalancerError
from loadbalancer.proxy.http2.frames import PREFACE
from loadbalancer.proxy.services.router import Router, ServiceRoute
from tests.support.fuzzing import FUZZ_FACTOR
from tests.support.middleware_rig import ANN_ENTRY
from tests.support.proxy import http2_frames as frames
from tests.support.proxy.path_readers import READERS
from tests.support.proxy.rig import parse_request, proxy_rig
from tests.support.proxy.services import make_service
from tests.support.raw import parse_statuses

NO_CONTENT = b"HTTP/1.1 204 No Content\r\n\r\n"


async def exchange(rig, data, response, packet_bytes):
    """Send bytes on a new connection. Return the bytes received, and the heads that reached replicas.

    With an empty `response`, each replica closes its connection instead of responding.
    """
    heads = []

    def respond(replica, data):
        heads.append(data)
        pending.append(replica)

    pending = []
    rig.on_open = lambda replica: setattr(replica, "on_write", lambda data: respond(replica, data))

    client = rig.connect_client()
    for start in range(0, len(data), packet_bytes):
        if client.open:
            client.send(data[start : start + packet_bytes])

    await rig.settle()
    while pending:
        replica = pending.pop()
        if response:
            replica.send(response)
        replica.disconnect()
        await rig.settle()

    client.disconnect()
    return bytes(client.written), heads


async def send(rig, request_line, *, headers=b"", response=NO_CONTENT, packet_bytes=100_000):
    """Send an HTTP/1.1 request, and return its status and the heads that reached replicas."""
    data = b"%b HTTP/1.1\r\nHost: x\r\n%b\r\n" % (request_line, headers)
    received, heads = await exchange(rig, data, response, packet_bytes)

    (status,) = parse_statuses(received)
    return status, heads


async def send_over_http2(rig, request_line, packet_bytes):
    """Like `send`, but in HTTP/2. The status is None if the stream is reset."""
    method, _, path = request_line.partition(b" ")
    fields = [(b":method", method), (b":scheme", b"http"), (b":path", path), (b":authority", b"x")]
    data = PREFACE + frames.frame(frames.SETTINGS) + frames.headers(1, fields)
    received, heads = await exchange(rig, data, NO_CONTENT, packet_bytes)

    seen = frames.parse_frames(received)
    return None if 1 in seen.reset else int(dict(seen.heads[1][0])[b":status"]), heads


@pytest.mark.parametrize("packet_bytes", [1, 100_000])
@pytest.mark.parametrize(
    ("sent", "forwarded"),
    [
        *((method + b" /a", method + b" /a") for method in (b"LIST", b"VERSION-CONTROL", b"X" * 64)),
        *((method + b" /a", method + b" /a") for method in (b"PLAY", b"GETS", b"CONNECTED", b"PRINT")),
        ("GET /café?q=ü%20".encode(), b"GET /caf%C3%A9?q=%C3%BC%20"),
        (b"BAN http://y/\xa0", b"BAN /%A0"),
    ],
)
async def test_forwards_request_line(sent, forwarded, packet_bytes):
    async with proxy_rig() as rig:
        status, (head,) = await send(rig, sent, headers=b"X-A: \xff\r\n", packet_bytes=packet_bytes)

    assert status == 204
    assert head.startswith(forwarded + b" HTTP/1.1\r\n")
    assert b"\r\nX-A: \xff\r\n" in head


@pytest.mark.parametrize("packet_bytes", [1, 100_000])
@pytest.mark.parametrize(
    ("line", "headers", "expected"),
    [
        (b"list /a", b"", 400),
        (b"Head /a", b"", 400),
        (b"L\xc3\x8fST /a", b"", 400),
        (b"CONNECT /a", b"", 501),
        (b"X" * 65 + b" /a", b"", 501),
        (b"LIST *", b"", 400),
        (b"LIST /\xe9 b", b"", 400),
        (b"GET /\xe9\x7f", b"", 400),
        (b"GET /\xe9#b", b"", 400),
        (b"GET /" + b"\xe9" * 40, b"", 414),
        (b"LIST /\xe9", b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n", 400),
        (b"LIST /\xe9", b"X-A: 1\r\n folded\r\n", 400),
        (b"LIST /\xe9", b"X-\xe9: 1\r\n", 400),
    ],
)
async def test_rejects_request(line, headers, expected, packet_bytes):
    async with proxy_rig(max_target=100) as rig:
        assert await send(rig, line, headers=headers, packet_bytes=packet_bytes) == (expected, [])


@pytest.mark.parametrize("head", [b"PRI /a HTTP/1.1\r\nHost: x\r\n\r\n", b"PRI /a HTTP/1.0\r\n\r\n"])
def test_rejects_the_method_of_the_http2_preface(head):
    with pytest.raises(LoadBalancerError):
        parse_request(head)


@pytest.mark.parametrize("head", [b"GET /a\nX:secret", b"GET /a\nX:secret\xe9", b"CONNECT \r\nX:secret"])
def test_rejects_an_incomplete_request_line(head):
    with pytest.raises(LoadBalancerError) as raised:
        parse_request(head + b"\r\n\r\n")

    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("headers", [b"", b"Idempotency-Key: 1\r\n"])
@pytest.mark.parametrize("response", [b"", b"HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n\r\n"])
async def test_unknown_method_is_repeated_only_where_post_is(headers, response):
    attempts = {}
    for method in (b"POST", b"LIST"):
        async with proxy_rig(2, retry_on=[503, "idempotency-key"]) as rig:
            _, heads = await send(rig, method + b" /a", headers=headers, response=response)
        attempts[method] = len(heads)

    assert attempts[b"LIST"] == attempts[b"POST"] == (2 if headers else 1)


@pytest.mark.parametrize(
    ("method", "status", "is_failure"),
    [
        *((b"BAN", status, False) for status in (501, None)),
        *((b"PURGE", status, True) for status in (500, 503)),
        (b"PROPFIND", 501, False),
        (b"PROPFIND", 500, True),
        (b"PROPFIND", None, True),
        (b"POST", 501, True),
    ],
)
async def test_rejected_method_does_not_count_against_the_replica(method, status, is_failure):
    response = b"HTTP/1.1 %d No\r\nContent-Length: 0\r\n\r\n" % status if status else b""

    async with proxy_rig() as rig:
        await send(rig, method + b" /a", response=response)

    (replica,) = rig.upstreams
    assert bool(replica.failed_attempts) is is_failure
    assert (replica.penalty is not None) is is_failure


METHODS = [b"GET", b"POST", b"LIST", b"BAN", b"M-SEARCH", b"GET\xa0", b"get", b"GET /public"]
SEGMENTS = [b"admin", b"admin", "café".encode(), b"caf\xc3%A9", b"%61dmin", b"public", b"..", b""]
INSERTIONS = [
    b" ",
    b"\t",
    b"\xa0",
    b"\x85",
    b"\xc2\xa0",
    b"\xef\xbb\xbf",
    b"\xc0\xaf",
    b"%",
    b"%2",
    b"?",
    b";",
]


def make_request_line(rng):
    target = b"".join(b"/" + segment for segment in rng.choices(SEGMENTS, k=rng.randint(1, 3)))
    for insertion in rng.choices(INSERTIONS, k=rng.randint(0, 2)):
        place = rng.choice([len(target), rng.randint(0, len(target))])
        target = target[:place] + insertion + target[place:]
    return rng.choice(METHODS) + b" " + target


def is_protected(target):
    """Return whether any kind of server takes the target for a path below /admin."""
    paths = {read(target.partition(b"?")[0]) for read in READERS}
    return any((path + b"/").startswith(b"/admin/") for path in paths)


CONTROLS = {
    "private": {"private": ["/admin"]},
    "route": {"route": {"/admin": {"basic_auth": [ANN_ENTRY]}}},
    "service": {},
}


@pytest.mark.slow
@pytest.mark.parametrize("control", CONTROLS)
@pytest.mark.parametrize("version", ["1.1", "2"])
async def test_no_request_line_reaches_a_protected_path(version, control):
    rng = random.Random(1)
    encoded = blocked = 0

    async with proxy_rig(**CONTROLS[control]) as rig:
        if control == "service":
            locked = make_service("locked", allow=["203.0.113.0/24"])
            rig.server.router = Router([(ServiceRoute(), rig.service), (ServiceRoute("", "/admin"), locked)])

        for _ in range(1000 * FUZZ_FACTOR):
            line, packet_bytes = make_request_line(rng), rng.choice([3, 100_000])
            if version == "2":
                status, heads = await send_over_http2(rig, line, packet_bytes)
            else:
                status, heads = await send(rig, line, packet_bytes=packet_bytes)

            blocked += status in (401, 403, 404)
            for head in heads:
                match = re.match(rb"[A-Z-]+ (/[!-~]*) HTTP/1\.1\r\n", head)
                assert match is not None, line
                assert unquote_to_bytes(match[1]) == unquote_to_bytes(line.split()[1]), line
                assert not is_protected(match[1]), line
                encoded += not line.isascii()

    # The test means something only if both kinds of request are frequent.
    assert min(encoded, blocked) >= 30
