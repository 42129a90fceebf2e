"""Static files through the in-memory proxy, with a real store."""

import gzip
import os
import random
from pathlib import Path
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.settings import Settings
from loadbalancer.proxy.core.file_channel import BLOCK_BYTES
from loadbalancer.proxy.message.path_normalization import normalize_path, resolve_file_path, split_path
from loadbalancer.proxy.services.router import ProxiedService, Router, ServiceRoute
from loadbalancer.proxy.static.content_cache import ContentCache
from loadbalancer.proxy.static.file_types import has_content_hash
from loadbalancer.routing.static_plan import StaticVersion
from tests.support.fleet.fakes import make_snapshot
from tests.support.proxy.rig import proxy_rig
from tests.support.proxy.static_rig import FILES, HTML, StaticRig, static_rig, wait_until


async def test_files_directories_and_methods(tmp_path: Path) -> None:
    async with static_rig(tmp_path) as site:
        expected: dict[str, bytes | int] = {
            "/": b"home",
            "/docs/?q": b"docs",
            "/%61.txt": b"0123456789",
            "//docs/./index.html": b"docs",
            "/admin/": 404,
            "/admin": 404,
            "/a.txt/": 404,
            "/A.txt": 404,
            "/a.txt%00": 404,
            "/docs/../a.txt": 400,
            "/%2e%2e/a.txt": 400,
            "/docs/..%5ca.txt": 400,
        }
        assert {target: await site.fetch(target) for target in expected} == expected
        redirect = await site.get("//docs?q=1")
        assert (redirect.status, redirect.headers["location"]) == (301, "/docs/?q=1")
        head = await site.get("/a.txt", method="HEAD")
        assert (head.body, head.headers["content-length"]) == (b"", "10")
        assert head.headers["content-type"] == "text/plain; charset=utf-8"
        post = await site.get("/a.txt", method="POST")
        assert (post.status, post.headers["allow"]) == (405, "GET, HEAD")
        assert (await site.get("/nothing")).error_code is ErrorCode.NOT_FOUND


async def test_conditions_and_ranges(tmp_path: Path) -> None:
    async with static_rig(tmp_path, {"/a": (whole := os.urandom(10))}) as site:
        assert await site.fetch("/a", {"Range": "bytes=2-3"}) == whole[2:4]  # Not in memory yet.
        etag = (await site.get("/a")).headers["etag"]
        cases: list[tuple[dict[str, str], bytes | int]] = [
            ({"If-None-Match": f'"x", W/{etag}'}, 304),
            ({"If-None-Match": '"x"'}, whole),
            ({"If-Match": f"W/{etag}"}, 412),
            ({"If-Match": etag, "Range": "bytes=-3"}, whole[7:]),
            ({"If-Range": etag, "Range": "bytes=8-99"}, whole[8:]),
            ({"If-Range": '"x"', "Range": "bytes=8-"}, whole),
            ({"Range": "bytes=10-"}, 416),
            ({"Range": "bytes=0-1,4-5"}, whole),
        ]
        assert [await site.fetch("/a", headers) for headers, _ in cases] == [result for _, result in cases]


async def test_rollback_invalidates_cached_copies(tmp_path: Path) -> None:
    async with static_rig(tmp_path) as site:
        site.serve(site.add("v2", {"/index.html": b"evil"}))
        bad = await site.get("/")
        assert (bad.body, bad.headers["cache-control"]) == (b"evil", "no-cache")
        site.serve(site.add("v1", FILES))
        conditions = {"If-None-Match": bad.headers["etag"], "If-Modified-Since": bad.headers["date"]}
        for name, value in conditions.items():
            assert await site.fetch("/", {name: value}) == b"home"


async def test_precompressed_files(tmp_path: Path) -> None:
    files = {"/a.js": b"plain", "/a.js.br": b"br", "/a.js.gz": b"gzip", "/a.js.zst": b"zstd"}
    async with static_rig(tmp_path, files) as site:
        etags = set()
        for accept, body in {
            "gzip, br": b"br",
            "br;q=0.5, zstd": b"zstd",
            "*": b"gzip",
            "x": b"plain",
        }.items():
            response = await site.get("/a.js", {"Accept-Encoding": accept})
            assert response.body == body == response.headers.get("content-encoding", "plain").encode()
            assert response.headers["vary"] == "Accept-Encoding"
            assert response.headers["content-type"].startswith("text/javascript")
            etags.add(response.headers["etag"])
        assert len(etags) == 4
        assert await site.fetch("/a.js", {"Accept-Encoding": "br", "Range": "bytes=1-"}) == b"lain"


async def test_spa_and_not_found_page(tmp_path: Path) -> None:
    async with static_rig(tmp_path, {**FILES, "/404.html": b"gone"}, spa=True) as site:
        page = await site.get("/users/john.doe", HTML)
        assert (page.status, page.body, page.headers["cache-control"]) == (200, b"home", "no-cache")
        assert await site.fetch("/users/1") == b"home"
        assert await site.fetch("/.env", HTML) == 404
        assert await site.fetch("/api/users", {"Accept": "*/*", "Sec-Fetch-Mode": "cors"}) == 404
        missing = await site.get("/app.js", {"If-None-Match": "*"})
        assert (missing.status, missing.body, missing.headers["etag"]) == (404, b"gone", None)


async def test_requests_without_a_file_go_to_the_replicas(tmp_path: Path) -> None:
    async with static_rig(tmp_path, {**FILES, "/404.html": b"gone"}, replicas=1, spa=True) as site:
        assert await site.fetch("/a.txt") == b"0123456789"
        assert await site.fetch("/users/1", HTML) == b"home"
        for target in ("/api/users", "/missing.js", "/docs/../a.txt"):
            assert await site.fetch(target) == b"replica"
        assert await site.fetch("/", {"Connection": "upgrade", "Upgrade": "websocket"}) == b"replica"
        assert (await site.get("/", method="POST")).body == b"replica"


async def test_other_versions_files(tmp_path: Path) -> None:
    async with static_rig(tmp_path) as site:
        old, current, candidate = (
            site.add(
                key,
                {"/index.html": key.encode(), f"/{key}.txt": b"x", f"/assets/{key}.0a1b2c3d.js": b"x"}
                | {"/assets/reused.0a1b2c3d.js": key.encode(), "/assets/logo.png": b"x"},
            )
            for key in ("old", "current", "candidate")
        )
        site.serve(current, other=candidate, retained=(old,), asset_paths=("/assets",), spa=True)
        assert await site.fetch("/") == await site.fetch("/assets/reused.0a1b2c3d.js") == b"current"
        assert [await site.fetch(f"/{key}.txt") for key in ("old", "current", "candidate")] == [
            404,
            b"x",
            b"x",
        ]
        assert await site.fetch("/assets/missing", HTML) == 404
        for name in ("old.0a1b2c3d.js", "candidate.0a1b2c3d.js", "logo.png", "reused.0a1b2c3d.js"):
            response = await site.get(f"/assets/{name}")
            assert response.status == 200
            assert ("immutable" in response.headers["cache-control"]) == name.startswith(("old", "candidate"))
        site.serve(current)
        assert await site.fetch("/assets/old.0a1b2c3d.js") == await site.fetch("/candidate.txt") == 404


async def test_keeps_serving_until_the_next_version_is_stored(tmp_path: Path) -> None:
    async with static_rig(tmp_path) as site:
        assert await site.fetch("/") == b"home"
        site.serve(StaticVersion("v2", (("", "dist"),)))
        assert await site.fetch("/") == b"home"
        waiting = site.send("/new.js")
        site.add("v2", {"/new.js": b"new"})
        assert (await site.receive(waiting)).body == b"new"


async def test_middleware_private_paths_and_maintenance(tmp_path: Path) -> None:
    options: dict[str, Any] = {"private": ["/admin"], "compress": True, "answer_header": ["X-Test: 1"]}
    async with static_rig(tmp_path, {**FILES, "/big.css": b"a" * 2000}, **options) as site:
        for target in ("/admin/x", "//admin/x", "/%61dmin/x", "/admin%2fx", "/./admin/x", "/docs/../admin/x"):
            assert await site.fetch(target) == 404
        response = await site.get("/big.css", {"Accept-Encoding": "gzip"})
        assert (gzip.decompress(response.body), response.headers["x-test"]) == (b"a" * 2000, "1")
        revalidation = {"Accept-Encoding": "gzip", "If-None-Match": response.headers["etag"]}
        assert await site.fetch("/big.css", revalidation) == 304
        site.rig.source.start_maintenance()
        assert (await site.get("/big.css")).error_code is ErrorCode.MAINTENANCE


@pytest.mark.parametrize("prefix", ["", "/app"])
async def test_private_file_is_not_served_under_another_path(tmp_path: Path, prefix: str) -> None:
    files = {**FILES, "/a.txt.gz": b"packed", "/admin.gz": b"an archive", "/404.html": b"missing"}
    private = [prefix + path for path in ("/a.txt", "/docs/index.html", "/admin", "/404.html")]
    route = ServiceRoute("", prefix or "/")
    async with static_rig(tmp_path, files, private=private, address=route, strip_path=bool(prefix)) as site:
        for _ in ("looked up", "cached"):
            expected = {"/a.txt.gz": 404, "/docs/": 404, "/admin.gz": 404, "/": b"home"}
            assert {target: await site.fetch(prefix + target) for target in expected} == expected
        assert (await site.get(f"{prefix}/nothing")).body == b"missing"


@pytest.mark.parametrize(
    ("options", "status"), [({"allow": ["198.51.100.1"]}, 403), ({"private": ["/new.js"]}, 404)]
)
async def test_waiting_request_is_checked_against_new_access_controls(
    tmp_path: Path, options: dict[str, Any], status: int
) -> None:
    async with static_rig(tmp_path) as site:
        site.serve(StaticVersion("v2", (("", "dist"),)))
        waiting, old = site.send("/new.js"), site.rig.service
        locked = ProxiedService.from_settings(
            old.dispatcher, Settings.model_validate(options), old.accounting, static=old.static
        )
        site.rig.server.router = Router([(ServiceRoute(), locked)])
        site.add("v2", {"/new.js": b"new"})
        assert (await site.receive(waiting)).status == status


@pytest.mark.parametrize(
    ("replicas", "target", "expected"),
    [(0, "/a.txt", b"0123456789"), (1, "/a.txt", b"0123456789"), (1, "/api", b"replica")],
)
async def test_request_that_is_queued_during_startup_gets_its_file(
    tmp_path: Path, replicas: int, target: str, expected: bytes
) -> None:
    async with proxy_rig(replicas, queue_timeout=600) as rig:
        site = StaticRig(rig, tmp_path)
        rig.source.publish(make_snapshot([]))
        rig.source.asleep = True
        client = site.send(target)
        await rig.settle()
        assert client.written == b""
        site.serve(site.add("v1", FILES))
        rig.source.asleep = False
        rig.source.publish(make_snapshot(rig.upstreams))
        assert (await site.receive(client)).body == expected


@pytest.mark.parametrize(
    ("options", "prefix"), [({"allow": ["0.0.0.0/0", "::/0"]}, "private, "), ({"compress": True}, "")]
)
async def test_access_controls_keep_files_out_of_shared_caches(
    tmp_path: Path, options: dict[str, Any], prefix: str
) -> None:
    asset = "/assets/app.3f2a9c1b7e04.js"
    async with static_rig(tmp_path, replicas=1, **options) as site:
        site.serve(site.add("v2", {asset: b"code"}), asset_paths=("/assets",))
        first = await site.get(asset)
        for response in (first, await site.get(asset, {"If-None-Match": first.headers["etag"]})):
            assert response.headers["cache-control"] == f"{prefix}max-age=31536000, immutable"
        assert "cache-control" not in (await site.get("/api")).headers


async def test_access_controls_of_another_service_cover_other_names_of_a_file(tmp_path: Path) -> None:
    files = {**FILES, "/a.txt.gz": b"packed", "/b.txt": b"b", "/b.txt.gz": b"public"}
    async with static_rig(tmp_path, files) as site:
        public, settings = site.rig.service, Settings.model_validate({"allow": ["198.51.100.1"]})
        locked = ProxiedService.from_settings(public.dispatcher, settings, public.accounting, "locked")
        routes = [(ServiceRoute("", path), locked) for path in ("/a.txt", "/docs/index.html")]
        site.rig.server.router = Router([(ServiceRoute(), public), *routes])
        for _ in ("looked up", "cached"):
            expected = {"/a.txt": 403, "/a.txt.gz": 404, "/docs/": 404, "/b.txt.gz": b"public", "/": b"home"}
            assert {target: await site.fetch(target) for target in expected} == expected


async def test_missing_replicas_are_not_reported_as_a_missing_file(tmp_path: Path) -> None:
    async with static_rig(tmp_path) as site:
        site.serve(site.add("v1", FILES), needs_replicas=True)
        assert (await site.fetch("/"), await site.fetch("/api")) == (b"home", 503)
        assert (await site.get("/api", method="DELETE")).status == 503


async def test_strip_path(tmp_path: Path) -> None:
    async with static_rig(tmp_path, address=ServiceRoute("", "/app"), strip_path=True) as site:
        assert await site.fetch("/app/") == b"home"
        assert await site.fetch("/%61pp/a.txt") == b"0123456789"
        for target in ("/app", "/app/docs"):
            assert (await site.get(target)).headers["location"] == f"{target}/"


async def test_large_file_follows_backpressure(tmp_path: Path) -> None:
    contents = os.urandom(5 * BLOCK_BYTES)
    async with static_rig(tmp_path, {"/big": contents, "/small": os.urandom(8)}) as site:
        client = site.send("/big", {"Range": "bytes=7-"})
        client.on_write = lambda data: client.protocol.pause_writing()
        await wait_until(lambda: client.written)
        other = site.send("/small")
        await wait_until(lambda: other.written)  # A round trip to the disk threads.
        assert len(client.written) < BLOCK_BYTES
        assert site.rig.in_flight == 0  # The download is no load for the autoscaler.
        client.on_write = None
        client.protocol.resume_writing()
        assert (await site.receive(client)).body == contents[7:]

        leaving = site.send("/big")
        leaving.disconnect()
        assert site.rig.server.batch.in_flight == 0


async def test_damaged_store_gives_an_error(tmp_path: Path) -> None:
    async with static_rig(tmp_path, {"/big": os.urandom(2 * BLOCK_BYTES)}) as site:
        (stored,) = (tmp_path / "objects").iterdir()
        os.truncate(stored, BLOCK_BYTES)
        client = site.send("/big")
        assert len((await site.receive(client)).body) < 2 * BLOCK_BYTES
        assert client.closed
        stored.unlink()
        assert (await site.get("/big")).error_code is ErrorCode.STORAGE_ERROR


def test_a_served_path_is_one_that_access_controls_check() -> None:
    rng = random.Random(1)
    parts = [
        b"/",
        b"/",
        b"admin",
        b"x",
        b".",
        b"%2f",
        b"%2e",
        b"%61",
        b"dmin",
        b";",
        b"\\",
        b"%25",
        b"%0a",
        b"%20",
    ]
    for _ in range(3000):
        path = b"/" + b"".join(rng.choices(parts, k=rng.randint(0, 6)))
        segments = split_path(resolve_file_path(path) or b"")
        assert b".." not in segments, path
        if segments[:1] == (b"admin",):
            assert normalize_path(path).may_be_under((b"admin",)), path


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (
            "index-BxK3_9aZ.js lazy-D-fGhQwE.js.map base.5af66c1b1797.css 787.4f2a9c1e.chunk.js",
            True,
        ),
        (
            "Inter-SemiBold.woff2 report-20240101.pdf main-Settings.js logo-whitebg2.png x-Photo123.jpg",
            False,
        ),
        ("README-ENGLISH1.md icon-1024x768.png my-App-Icon.png jquery-3.7.1.min.js deadbeef.css", False),
        (
            "chunk-5JF2LQ7W.js react-CHdo91hT.svg 4bd1b696-c023c6e3521b1417.js e4af272ccee01ff0-s.p.woff2",
            True,
        ),
        ("IMG_1234.jpg CV_Smith.pdf AGB_2026.pdf FAQ-2026.pdf iPhone15.png facade01.jpg", False),
        ("scan-IMG_1234.jpg my-iPhone15.png photo-facade01.jpg tv-QE55Q80T.jpg report-Q3FY26v2.pdf", False),
        ("menu-01dec2024.png fix-IE11Only.js 550e8400-e29b-41d4-a716-4a6b5c4d0e0f.jpg", False),
    ],
)
def test_recognizes_hashed_names(names: str, expected: bool) -> None:
    assert [name for name in names.split() if has_content_hash(name.encode()) is not expected] == []


def test_content_cache_is_bounded_and_keeps_what_is_used() -> None:
    cache = ContentCache(10_000)
    cache.add(b"hot", bytes(800))
    for number in range(100):
        cache.add(b"%d" % number, bytes(800))
        assert cache.get(b"hot") is not None
    assert sum(cache.get(b"%d" % number) is not None for number in range(90)) == 0
