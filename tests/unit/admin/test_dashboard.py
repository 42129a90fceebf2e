"""The dashboard's static files are small, same-origin and cacheable."""

import gzip
import re

import pytest

from loadbalancer.admin.endpoints.dashboard import CONTENT_SECURITY_POLICY, load_assets, minify
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.admin.rig import create_admin
from tests.support.fleet.fakes import FakeBackend, make_service

FILES = load_assets()
MAX_DASHBOARD_BYTES = 240_000
"""Bytes of the whole page, uncompressed."""


def test_dashboard_size_is_limited() -> None:
    assert sum(len(file.content) for file in FILES.values()) < MAX_DASHBOARD_BYTES


def test_minifying_keeps_code_and_line_numbers() -> None:
    script = b'/*! license */\n// One.\n  /**\n   * Two.\n   */\n  get("a//b"); /** Three. */\n'
    assert minify(script) == b'/*! license */\n\n\n\n\nget("a//b"); /** Three. */\n'


def test_dashboard_references_only_own_files() -> None:
    for name, file in FILES.items():
        text = file.content.decode()
        if name.startswith("uPlot"):
            continue
        for path in re.findall(r'(?:src|href)="([^"#][^"]*)"|from "([^"]+)"', text):
            named = "".join(path).removeprefix("/lb/page/").removeprefix("./")
            assert named in FILES, f"{name} names {named}"
        assert not re.findall(r"https?://(?!www\.w3\.org/)", text), name


def test_no_inline_scripts_or_styles() -> None:
    index = FILES["index.html"].content.decode()
    assert not re.search(r"<script(?![^>]*\bsrc=)|<style|\sstyle=|\son\w+=", index)
    assert "unsafe" not in CONTENT_SECURITY_POLICY
    assert "default-src 'none'" in CONTENT_SECURITY_POLICY


def test_vendored_library_has_license_and_version() -> None:
    (library,) = (name for name in FILES if name.startswith("uPlot") and name.endswith(".js"))
    version = library.removeprefix("uPlot-").removesuffix(".js")
    assert f"(v{version})" in FILES[library].content[:100].decode()
    assert "MIT" in FILES[f"uPlot-{version}.LICENSE.txt"].content.decode()


async def test_files_are_cached_and_compressed() -> None:
    client = create_admin(make_service(FakeBackend())[0], ServiceMetrics(), EventStream(), None).test_client()
    plain = await client.get("/lb/")
    assert plain.headers["Content-Security-Policy"] == CONTENT_SECURITY_POLICY
    assert plain.headers["X-Content-Type-Options"] == "nosniff"
    zipped = await client.get("/lb/", headers={"Accept-Encoding": "gzip, br"})
    assert zipped.headers["Content-Encoding"] == "gzip"
    assert gzip.decompress(await zipped.get_data(as_text=False)) == await plain.get_data()
    again = await client.get("/lb/page/main.js")
    assert again.content_type == "text/javascript; charset=utf-8"
    same = await client.get("/lb/page/main.js", headers={"If-None-Match": again.headers["ETag"]})
    assert same.status_code == 304
    assert await same.get_data() == b""
    assert (await client.get("/lb")).headers["Location"] == "/lb/"


@pytest.mark.parametrize(
    "name", ["x.js", "../guard.py", "..%2Fguard.py", "%2e%2e/guard.py", "", "__init__.py"]
)
async def test_unknown_files_return_404(name: str) -> None:
    client = create_admin(make_service(FakeBackend())[0], ServiceMetrics(), EventStream(), None).test_client()
    assert (await client.get(f"/lb/page/{name}")).status_code == 404
