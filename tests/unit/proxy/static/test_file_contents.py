"""Headers and names that depend on what a file contains, from the directory to the response."""

import gzip
import os
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.static.manager import StaticCache, StaticFileManager
from loadbalancer.proxy.middleware.encoders import ENCODERS
from tests.support.proxy.rig import proxy_rig
from tests.support.proxy.static_rig import StaticRig
from tests.support.static_files import copy_from_disk, make_version


@asynccontextmanager
async def serve(root: Path, files: Mapping[str, bytes], **options: Any) -> AsyncIterator[StaticRig]:
    for name, contents in files.items():
        (root / "dist" / name).parent.mkdir(parents=True, exist_ok=True)
        (root / "dist" / name).write_bytes(contents)
    with closing(StaticCache(root / "cache", **options)) as cache:
        manager = StaticFileManager(cache, "site", copy_from_disk)
        await manager.prepare(version := make_version(root / "dist"))
        async with proxy_rig(0) as rig:
            site = StaticRig(rig, manager.store.root)
            site.serve(version)
            yield site


@pytest.mark.parametrize(
    ("name", "contents", "expected"),
    [
        ("a.html", b'<!doctype html><meta charset="Shift_JIS">', "text/html"),
        ("a.HTM", b'<META HTTP-EQUIV=Content-Type CONTENT="text/html; charset=iso-8859-1">', "text/html"),
        ("a.css", b'@charset "iso-8859-1";', "text/css"),
        ("a.html", b"<meta charset=UTF-8>", "text/html; charset=utf-8"),
        ("a.html", b"<!-- <meta charset=latin1> --><p>charset=latin1", "text/html; charset=utf-8"),
        ("a.txt", b"<meta charset=latin1>", "text/plain; charset=utf-8"),
    ],
)
async def test_own_charset_is_not_overridden(
    tmp_path: Path, name: str, contents: bytes, expected: str
) -> None:
    async with serve(tmp_path, {name: contents, f"{name}.gz": gzip.compress(contents)}) as site:
        for headers in ({}, {"Accept-Encoding": "gzip"}):
            assert (await site.get(f"/{name}", headers)).headers["content-type"] == expected


async def test_decomposed_name_is_found_by_its_composed_link(tmp_path: Path) -> None:
    files = {"cafe\u0301/\u00fc-u\u0308.html": b"page", "e\u0301": b"NFD", "\u00e9": b"NFC", "\u00f1": b"n"}
    async with serve(tmp_path, {**files, os.fsdecode(b"\xff"): b"no UTF-8"}) as site:
        expected = {
            "/caf\u00e9/\u00fc-\u00fc": b"page",
            "/e\u0301": b"NFD",
            "/\u00e9": b"NFC",
            "/n\u0303": 404,
        }
        assert {link: await site.fetch(quote(link)) for link in expected} == expected
        assert await site.fetch("/%FF") == b"no UTF-8"


@pytest.mark.slow
@pytest.mark.parametrize(("coding", "extension"), [("gzip", "gz"), ("br", "br"), ("zstd", "zst")])
async def test_stale_precompressed_file_is_not_used(tmp_path: Path, coding: str, extension: str) -> None:
    def compress(data: bytes) -> bytes:
        return ENCODERS[coding.encode()](len(data))(data, True)

    original = os.urandom(300_000) + bytes(900_000)
    copies = {
        "fresh": compress(original),
        "edited": compress(original[:-1] + b"x"),
        "shorter": compress(original[:-1]),
        "longer": compress(original + b"x"),
        "truncated": compress(original)[:-3],
        "plain": original,
        "empty": b"",
    }
    files = dict.fromkeys(copies, original) | {f"{name}.{extension}": data for name, data in copies.items()}
    with capture_logs() as logs:
        async with serve(tmp_path, files) as site:
            for name, copy in copies.items():
                response = await site.get(f"/{name}", {"Accept-Encoding": coding})
                assert response.headers["content-encoding"] == (coding if name == "fresh" else None), name
                assert response.body == (copy if name == "fresh" else original)
                assert await site.fetch(f"/{name}.{extension}") == copy
    assert [log["files"] for log in logs if log.get("code") is LogCode.STATIC_COPIES_STALE] == [6]


async def test_media_types(tmp_path: Path) -> None:
    expected = {
        "a.svgz": ("image/svg+xml", "gzip"),
        "a.js.br": ("text/javascript; charset=utf-8", "br"),
        "a.wasm.br": ("application/wasm", "br"),
        "a.tar.br": ("application/octet-stream", None),
        "a.tar.gz": ("application/gzip", None),
        "a.usdz": ("model/vnd.usdz+zip", None),
        "a.apk": ("application/vnd.android.package-archive", None),
        "a.vcf": ("text/vcard; charset=utf-8", None),
    }
    async with serve(tmp_path, dict.fromkeys(expected, b"x")) as site:
        for name, values in expected.items():
            headers = (await site.get(f"/{name}")).headers
            assert (headers["content-type"], headers["content-encoding"]) == values


@pytest.mark.parametrize(("options", "count"), [({}, 4), ({"lb_prefix_only": True}, 1)])
async def test_warns_about_files_at_admin_paths(tmp_path: Path, options: dict[str, bool], count: int) -> None:
    names = ("add.html", "rm/index.html", "rep", "lb/a.css", "add/more.html", "address.html", "index.html")
    with capture_logs() as logs:
        async with serve(tmp_path, dict.fromkeys(names, b"x"), **options):
            (warning,) = [log for log in logs if "--admin-paths" in log.get("reason", "")]
    assert (warning["code"], warning["files"]) == (LogCode.STATIC_FILES_SHADOWED, count)
