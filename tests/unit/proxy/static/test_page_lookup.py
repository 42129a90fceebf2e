"""Paths that name no public file: clean URLs, private names, the SPA fallback, and how those are cached."""

from pathlib import Path
from typing import Any

import pytest

from loadbalancer.config.settings import Settings
from loadbalancer.proxy.services.router import ProxiedService, Router, ServiceRoute
from tests.support.harness import HttpResponse
from tests.support.proxy.static_rig import FILES, HTML, static_rig

FETCH = {"Accept": "application/json", "Sec-Fetch-Mode": "cors"}
PAGES = {**FILES, "/about.html": b"about", "/about/team.html": b"team", "/docs.html": b"shadowed"}


def list_vary(response: HttpResponse) -> set[str]:
    values = response.headers.get_all("vary", [])
    return {name.strip().lower() for value in values for name in value.split(",")}


@pytest.mark.parametrize("page", [{}, {"/404.html": b"gone"}], ids=["error", "page"])
@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_private_file_looks_like_a_missing_one(
    tmp_path: Path, page: dict[str, bytes], method: str
) -> None:
    names = (
        "/secret.json",
        "/secret.json.gz.br",
        "/x.json.gz",
        "/y.gz.br",
        "/docs/index.html",
        "/about.html",
    )
    targets = (*names, "/docs", "/docs/", "/about")
    private = ["/secret.json", "/x.json", "/y.gz", "/docs/index.html", "/about.html"]

    async def observe(root: Path, files: dict[str, bytes], **options: Any) -> list[object]:
        async with static_rig(root, {"/index.html": b"home", **page, **files}, **options) as site:
            assert await site.fetch("/") == b"home"
            responses = [await site.get(target, method=method) for target in targets]
        assert {response.status for response in responses} == {404}
        for response in responses:
            del response.headers["date"]
        return [(response.body, response.headers.items()) for response in responses]

    hidden = await observe(tmp_path / "private", dict.fromkeys(names, b"secret"), private=private)
    assert hidden == await observe(tmp_path / "missing", {})


async def test_compressed_copy_of_a_private_file_is_not_left_to_the_replicas(tmp_path: Path) -> None:
    async with static_rig(tmp_path, {"/x.json.gz": b"secret"}, replicas=1, private=["/x.json"]) as site:
        expected = {"/x.json.gz": 404, "/x.json.br": 404, "/y.json.gz": b"replica"}
        assert {target: await site.fetch(target) for target in expected} == expected


@pytest.mark.parametrize("lane", ["fast", "asgi"])
async def test_optional_upgrade_gets_the_file(tmp_path: Path, lane: str) -> None:
    async with static_rig(tmp_path, replicas=1, lane=lane) as site:
        for protocols, body in {"TLS/1.2": b"home", "TLS/1.2, WebSocket": b"replica"}.items():
            assert await site.fetch("/", {"Connection": "Upgrade", "Upgrade": protocols}) == body


@pytest.mark.parametrize("spa", [False, True])
async def test_clean_urls(tmp_path: Path, spa: bool) -> None:
    async with static_rig(tmp_path, PAGES, spa=spa) as site:
        for headers in (HTML, FETCH):
            expected = {"/about": b"about", "/about/team?q": b"team", "/docs": 301}
            assert {target: await site.fetch(target, headers) for target in expected} == expected
        assert (await site.get("/about")).headers["content-type"].startswith("text/html")
        assert (await site.get("/about", method="POST")).status == 405


@pytest.mark.parametrize(("spa", "page"), [(False, b"replica"), (True, b"about")])
async def test_clean_url_takes_no_request_from_the_replicas(tmp_path: Path, spa: bool, page: bytes) -> None:
    async with static_rig(tmp_path, PAGES, replicas=1, spa=spa) as site:
        assert [await site.fetch("/about", headers) for headers in (HTML, FETCH)] == [page, b"replica"]


@pytest.mark.parametrize("name", ["/about", "/about.html"])
@pytest.mark.parametrize("replicas", [0, 1])
async def test_page_is_private_under_both_names(tmp_path: Path, name: str, replicas: int) -> None:
    files = {**PAGES, "/about.html.gz": b"packed"}
    async with static_rig(tmp_path, files, replicas, spa=True, private=[name]) as site:
        for target in 2 * ("/about", "/about.html", "/about.html.gz", "//%61bout"):
            assert await site.fetch(target, HTML) == 404


@pytest.mark.parametrize(("has_files", "expected"), [(True, 404), (False, b"about")])
async def test_clean_url_of_a_stricter_service(tmp_path: Path, has_files: bool, expected: object) -> None:
    async with static_rig(tmp_path, PAGES) as site:
        public = site.rig.service
        locked = ProxiedService.from_settings(
            public.dispatcher,
            Settings.model_validate({"allow": ["198.51.100.1"]}),
            public.accounting,
            "locked",
            static=public.static if has_files else None,
        )
        site.rig.server.router = Router([(ServiceRoute(), public), (ServiceRoute("", "/about"), locked)])
        assert await site.fetch("/about.html") == expected


@pytest.mark.parametrize("options", [{}, {"answer_header": ["Vary: Origin"]}], ids=["plain", "middleware"])
@pytest.mark.parametrize("replicas", [0, 1])
async def test_page_and_data_of_one_url_both_vary(
    tmp_path: Path, options: dict[str, Any], replicas: int
) -> None:
    async with static_rig(tmp_path, replicas=replicas, spa=True, **options) as site:
        page = await site.get("/orders", HTML)
        unchanged = await site.get("/orders", {**HTML, "If-None-Match": page.headers["etag"]})
        data = await site.get("/orders", FETCH)
        assert (page.status, unchanged.status, data.status) == (200, 304, 200 if replicas else 404)
        for response in (page, unchanged, data):
            assert list_vary(response) == {"accept", "sec-fetch-mode", *(["origin"] if options else [])}
        assert "accept" not in list_vary(await site.get("/a.txt", HTML))


async def test_spa_takes_a_dot_for_a_file_only_at_the_top(tmp_path: Path) -> None:
    async with static_rig(tmp_path, spa=True) as site:
        expected = {"/tag/.net": b"home", "/.well-known/x": 404, "/.git/config": 404}
        assert {target: await site.fetch(target, HTML) for target in expected} == expected


async def test_errors_and_redirects_get_no_lifetime(tmp_path: Path) -> None:
    headers = ["Cache-Control: max-age=300", "CDN-Cache-Control: max-age=300", "X-Test: 1"]
    async with static_rig(tmp_path, {**FILES, "/404.html": b"gone"}, answer_header=headers) as site:
        responses = [
            await site.get("/assets/app-0123abcd.js"),
            await site.get("/docs"),
            await site.get("/a.txt", {"If-Match": '"x"'}),
            await site.get("/a.txt", {"Range": "bytes=99-"}),
        ]
        assert [response.status for response in responses] == [404, 301, 412, 416]
        for response in responses:
            values = [response.headers[name] for name in ("cache-control", "cdn-cache-control", "x-test")]
            assert values == ["no-store", None, "1"]
        assert (await site.get("/a.txt")).headers["cache-control"] == "max-age=300"


async def test_head_ignores_range(tmp_path: Path) -> None:
    async with static_rig(tmp_path) as site:
        response = await site.get("/a.txt", {"Range": "bytes=2-3"}, method="HEAD")
        assert (response.status, response.headers["content-length"]) == (200, "10")
