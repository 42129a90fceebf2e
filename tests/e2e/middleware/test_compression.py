"""`--compress`: which responses are compressed, and how."""

import gzip
import http.client
import zlib
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import brotli
import pytest

from loadbalancer.proxy.middleware.encoders import zstd  # type: ignore[attr-defined]
from tests.replicas.shop import PROSE
from tests.support.harness import WAIT_TIMEOUT, HttpResponse, replica_command
from tests.support.http2_client import Http2TestClient as Http2Client
from tests.support.middleware_rig import BROWSER_HEADERS, MultiServiceLoadBalancer
from tests.support.raw import send_and_read_all
from tests.support.variants import VARIANTS

DECODERS: dict[str, Callable[[], Callable[[bytes], bytes]]] = {
    "gzip": lambda: zlib.decompressobj(31).decompress,
    "br": lambda: brotli.Decompressor().process,
    "zstd": lambda: zstd.ZstdDecompressor().decompress,
}
DECOMPRESSORS: dict[str, Callable[[bytes], bytes]] = {
    "gzip": gzip.decompress,
    "br": brotli.decompress,
    "zstd": zstd.decompress,
}
GZIP = {"Accept-Encoding": "gzip"}

every_coding = pytest.mark.parametrize("coding", DECODERS)


@pytest.fixture(scope="module", params=VARIANTS)
def lb(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[MultiServiceLoadBalancer]:
    services = {
        "shop": {"compress": True, "private": ["/inner"]},
        "odd": {"compress": True, "command": replica_command("scripted")},
    }
    with MultiServiceLoadBalancer(
        tmp_path_factory.mktemp("compress"), services, *VARIANTS[request.param]
    ) as running:
        yield running


def get_scripted_response(
    lb: MultiServiceLoadBalancer, *lines: str, status: int = 200, **more: str
) -> HttpResponse:
    """Make the replica send a 1,000-byte response with these headers, and return what the client receives."""
    response = "\r\n".join([f"HTTP/1.1 {status} X", "Content-Length: 1000", *lines, "", "x" * 1000])
    return lb.get("odd", "/", {"X-Say": response.encode().hex(), **GZIP, **more})


@every_coding
@pytest.mark.parametrize("size", [512, 20_000, 1 << 20])
def test_compresses_text_for_get_and_head(lb: MultiServiceLoadBalancer, coding: str, size: int) -> None:
    headers = {"Host": "shop.example", "Accept-Encoding": coding}
    reply, head = (lb.call(method, f"/text/{size}", None, headers) for method in ("GET", "HEAD"))
    assert DECOMPRESSORS[coding](reply.body) == PROSE[:size]
    assert len(reply.body) < 0.7 * size
    for one in (reply, head):
        values = [one.headers[name] for name in ("Content-Encoding", "Vary", "ETag", "Accept-Ranges")]
        assert values == [coding, "Accept-Encoding", f'"{size}-lb-{coding}"', None]
        assert one.headers["Content-Length"] in (None, str(len(reply.body)))


def test_skips_short_text_and_unsupporting_clients(lb: MultiServiceLoadBalancer) -> None:
    short, plain = lb.get("shop", "/text/511", GZIP), lb.get("shop", "/text/2000")
    assert (short.body, short.headers["Vary"]) == (PROSE[:511], None)
    assert (plain.body, plain.headers["Vary"], plain.headers["ETag"]) == (
        PROSE[:2000],
        "Accept-Encoding",
        '"2000"',
    )
    assert lb.get("shop", "/text/2000", {**GZIP, "Cache-Control": "no-transform"}).body == PROSE[:2000]


@pytest.mark.parametrize(
    "kind", ["TEXT/CSS", "application/json;charset=utf-8", "image/svg+xml", "application/ld+json", "font/ttf"]
)
def test_compressible_content_types(lb: MultiServiceLoadBalancer, kind: str) -> None:
    reply = get_scripted_response(lb, f"Content-Type: {kind}", "Vary: Cookie", 'ETag: W/"1"', status=404)
    assert gzip.decompress(reply.body) == b"x" * 1000
    assert (reply.headers.get_all("Vary"), reply.headers["ETag"]) == (["Cookie", "Accept-Encoding"], 'W/"1"')


@pytest.mark.parametrize(
    "lines",
    [
        [],
        *[
            [f"Content-Type: {one}"]
            for one in ("image/png", "font/woff2", "application/grpc+json", "application/jsonx")
        ],
        ["Content-Type: text/html", "Content-Encoding: br"],
        ["Content-Type: text/html", "Content-Range: bytes 0-999/2000"],
        ["Content-Type: text/html", "Cache-Control: public, No-Transform"],
        ["Content-Type: text/html", "Content-Digest: sha-256=:x:"],
    ],
)
def test_incompressible_responses(lb: MultiServiceLoadBalancer, lines: list[str]) -> None:
    reply = get_scripted_response(lb, *lines)
    assert (reply.body, reply.headers["Vary"]) == (b"x" * 1000, None)


@pytest.mark.smoke
def test_compressed_etag_matches_conditional_requests(lb: MultiServiceLoadBalancer) -> None:
    tag = lb.get("shop", "/text/900", GZIP).headers["ETag"]
    fresh = lb.get("shop", "/text/900", {**GZIP, "If-None-Match": f'"other", {tag}'})
    assert (fresh.status, fresh.headers["ETag"], fresh.headers["Vary"]) == (304, tag, "Accept-Encoding")
    assert lb.get("shop", "/text/900", {**GZIP, "If-None-Match": '"900"'}).headers["ETag"] == '"900"'
    # A cache that has only the gzip variant must not serve it to a client that cannot decode it.
    assert lb.get("shop", "/text/900", {"If-None-Match": tag}).body == PROSE[:900]
    assert lb.get("shop", "/text/900", {"If-Match": tag}).status == 200
    assert lb.get("shop", "/text/901", {"If-Match": tag}).status == 412


@every_coding
@pytest.mark.parametrize("kind", ["event-stream", "html"])
def test_streams_are_not_buffered(lb: MultiServiceLoadBalancer, coding: str, kind: str) -> None:
    with closing(http.client.HTTPConnection("127.0.0.1", lb.port, timeout=WAIT_TIMEOUT)) as connection:
        connection.request("GET", f"/parts/{kind}", None, {"Host": "shop.example", "Accept-Encoding": coding})
        response, text = connection.getresponse(), b""
        assert response.headers["Content-Encoding"] == (coding if kind == "html" else None)
        decode = DECODERS[coding]() if kind == "html" else bytes
        while text != b"data: first\n\n":  # The replica sends no more before `/go`.
            text += decode(response.read1() or pytest.fail("the answer has ended"))
        lb.get("shop", "/go")
        assert decode(response.read()) == b"data: last\n\n"


@every_coding
def test_large_download_is_intact(lb: MultiServiceLoadBalancer, coding: str) -> None:
    reply = lb.get("shop", "/download/3", {"Accept-Encoding": coding})
    assert DECOMPRESSORS[coding](reply.body) == PROSE * 3


def test_large_downloads_take_little_memory(lane: str, tmp_path: Path) -> None:
    with MultiServiceLoadBalancer(tmp_path, {"shop": {"compress": True}}, "--lane", lane) as lb:
        for coding in DECODERS:  # The first use of a coding loads its library.
            assert lb.get("shop", "/download/1", {"Accept-Encoding": coding}).status == 200
        before = lb.peak_memory()
        for coding in DECODERS:
            reply = lb.get("shop", "/download/24", {"Accept-Encoding": coding})
            assert DECOMPRESSORS[coding](reply.body) == PROSE * 24
        assert lb.peak_memory() - before < 12


def test_truncated_response_stays_truncated(lb: MultiServiceLoadBalancer) -> None:
    partial = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 100000\r\n\r\n" + b"x" * 999
    with pytest.raises((http.client.IncompleteRead, ConnectionError)):
        lb.get("odd", "/", {"X-Say": partial.hex(), "X-Then": "0.2", **GZIP})


def test_compresses_for_http10_http2_and_error_pages(lb: MultiServiceLoadBalancer) -> None:
    old = send_and_read_all(
        lb, b"GET /download/1 HTTP/1.0\r\nHost: shop.example\r\nAccept-Encoding: gzip\r\n\r\n"
    )
    assert gzip.decompress(old.partition(b"\r\n\r\n")[2]) == PROSE
    for path, expected in (("/download/2", PROSE * 2), ("/text/600", PROSE[:600])):
        request = {":method": "GET", ":scheme": "http", ":authority": "shop.example", ":path": path}
        fields = [(name.lower().encode(), value.encode()) for name, value in (request | GZIP).items()]
        with Http2Client(lb.port) as client:
            status, got = client.read_response(client.send_request(fields))
        assert status == 200
        assert gzip.decompress(got) == expected
    page = lb.get("shop", "/inner", {**GZIP, **BROWSER_HEADERS})
    assert page.status == 404
    assert gzip.decompress(page.body).startswith(b"<!DOCTYPE html>")
    assert gzip.decompress(page.body) == lb.get("shop", "/inner", BROWSER_HEADERS).body
