"""`--compress` with conditional requests, ranges, and more streams than it has encoders."""

import gzip
import http.client
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from tests.replicas.documents import MODIFIED, TEXT
from tests.support.harness import WAIT_TIMEOUT, HttpResponse, eventually, replica_command
from tests.support.middleware_rig import MultiServiceLoadBalancer

GZIP = {"Accept-Encoding": "gzip"}
RANGE = {"Range": "bytes=100-"}
MAX_LIVE_ENCODERS = 48


@pytest.fixture(scope="module", params=["fast", "asgi"])
def lb(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[MultiServiceLoadBalancer]:
    services = {"docs": {"compress": True, "command": replica_command("documents")}}
    with MultiServiceLoadBalancer(
        tmp_path_factory.mktemp("validators"), services, "--lane", request.param
    ) as running:
        yield running


def put(lb: MultiServiceLoadBalancer, headers: dict[str, str], path: str = "/") -> int:
    return lb.call("PUT", path, None, {"Host": "docs.example", **headers}).status


def validators(reply: HttpResponse) -> list[str | None]:
    return [reply.headers[name] for name in ("ETag", "Last-Modified", "Vary")]


@pytest.mark.parametrize("tag", ['"7f-lb-gzip"', '"7f-lb-zstd"', '"7f-lb"'])
def test_the_etag_suffix_is_removed_from_the_conditions_of_a_write(
    lb: MultiServiceLoadBalancer, tag: str
) -> None:
    assert put(lb, {"If": f"(<urn:uuid:1> [{tag}])"}) == 200
    assert put(lb, {"If-Match": f'"other", {tag}'}) == 200
    assert put(lb, {"If-None-Match": tag}) == 412
    assert put(lb, {"If": f"([{tag}])"}, "/?tag=80") == 412


@pytest.mark.parametrize("tag", ["7f-lb", "7f-lb-br"])
@pytest.mark.parametrize("accepted", [{}, GZIP])
def test_an_etag_that_looks_suffixed_returns_intact(
    lb: MultiServiceLoadBalancer, tag: str, accepted: dict[str, str]
) -> None:
    path = f"/?tag={tag}"
    received = lb.get("docs", path, accepted).headers["ETag"]
    assert put(lb, {"If-Match": received}, path) == 200
    cached = lb.get("docs", path, {"If-None-Match": received, **accepted})
    assert (cached.status, cached.headers["ETag"]) == (304, received)


@pytest.mark.parametrize(("path", "vary"), [("/", "Accept-Encoding"), ("/?type=image/png", None)])
def test_a_206_has_the_validators_of_the_uncompressed_200(
    lb: MultiServiceLoadBalancer, path: str, vary: str | None
) -> None:
    part = lb.get("docs", path, {**GZIP, **RANGE})
    assert (part.status, part.body) == (206, TEXT[100:])
    assert validators(part) == validators(lb.get("docs", path)) == ['"7f"', MODIFIED, vary]


@pytest.mark.parametrize("validator", [MODIFIED, '"7f-lb-gzip"', '"7f-lb"'])
def test_if_range_never_resumes_compressed_copy(lb: MultiServiceLoadBalancer, validator: str) -> None:
    reply = lb.get("docs", "/", {**GZIP, **RANGE, "If-Range": validator})
    assert reply.status == 200
    assert gzip.decompress(reply.body) == TEXT


def test_an_uncompressed_download_can_be_resumed(lb: MultiServiceLoadBalancer) -> None:
    assert lb.get("docs", "/", {**RANGE, "If-Range": MODIFIED}).status == 206
    assert lb.get("docs", "/", {**GZIP, **RANGE, "If-Range": '"7f"'}).status == 206


@pytest.mark.parametrize("path", ["/", "/a.css", "/a.png?type=image/png"])
@pytest.mark.parametrize("accepted", [{}, GZIP])
def test_304_has_validators_of_200(lb: MultiServiceLoadBalancer, path: str, accepted: dict[str, str]) -> None:
    full = lb.get("docs", path, accepted)
    for condition in ({"If-None-Match": full.headers["ETag"]}, {"If-Modified-Since": MODIFIED}):
        cached = lb.get("docs", path, {**accepted, **condition})
        assert (cached.status, validators(cached)) == (304, validators(full))
        assert cached.headers["Content-Length"] in (None, str(len(full.body)))


def test_streams_beyond_the_encoder_limit_are_not_compressed(lb: MultiServiceLoadBalancer) -> None:
    def start_download(stack: ExitStack) -> tuple[str | None, ...]:
        connection = http.client.HTTPConnection("127.0.0.1", lb.port, timeout=WAIT_TIMEOUT)
        stack.enter_context(closing(connection))
        connection.request("GET", "/endless", None, {"Host": "docs.example", **GZIP})
        response = stack.enter_context(connection.getresponse())
        return tuple(response.headers[name] for name in ("Content-Encoding", "ETag", "Vary"))

    compressed, plain = ("gzip", '"7f-lb-gzip"', "Accept-Encoding"), (None, '"7f"', "Accept-Encoding")
    for _ in range(2):  # The second round needs every encoder that the first one has abandoned.
        with ExitStack() as stack:
            started = [start_download(stack) for _ in range(MAX_LIVE_ENCODERS + 2)]
            assert started == [compressed] * MAX_LIVE_ENCODERS + [plain] * 2
            assert lb.get("docs", "/", GZIP).headers["Content-Encoding"] == "gzip"
        eventually(lambda: count_in_flight(lb) == 0, "the abandoned downloads have ended")


def count_in_flight(lb: MultiServiceLoadBalancer) -> int:
    replicas = lb.call("GET", "/lb/services/docs/replicas").json["message"]["replicas"]
    return sum(one["in_flight"] for one in replicas)
