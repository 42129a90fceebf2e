"""The encoders flush every part, and their output is no larger than that of nginx's default level."""

import runpy
import sys
import zlib
from collections.abc import Callable
from pathlib import Path
from random import Random

import brotli
import pytest

from loadbalancer.proxy.middleware import encoders
from loadbalancer.proxy.middleware.encoders import ENCODERS, STATIC_ENCODERS, Encoder, zstd  # type: ignore[attr-defined]

Encoders = dict[bytes, Callable[[int], Encoder]]

TEXT = Path(runpy.__file__).with_name("argparse.py").read_bytes()

DECODERS: dict[bytes, Callable[[], Callable[[bytes], bytes]]] = {
    b"gzip": lambda: zlib.decompressobj(31).decompress,
    b"br": lambda: brotli.Decompressor().process,
    b"zstd": lambda: zstd.ZstdDecompressor().decompress,
}


@pytest.fixture(params=["dynamic", "static", "without isal"])
def table(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Encoders:
    if request.param != "without isal":
        return ENCODERS if request.param == "dynamic" else STATIC_ENCODERS
    monkeypatch.setitem(sys.modules, "isal", None)
    return dict(runpy.run_path(encoders.__file__)["ENCODERS"])


def test_each_gzip_part_can_be_decoded_as_it_arrives(table: Encoders) -> None:
    rng = Random(1)
    for _ in range(30):
        encode = table[b"gzip"](0)
        decoder = zlib.decompressobj(31)
        for remaining in reversed(range(rng.randint(1, 8))):
            size = rng.choice([0, 1, 300, rng.randint(16_300, 16_400), 90_000])
            part = rng.choice([TEXT[:size], rng.randbytes(size), bytes(size)])
            assert decoder.decompress(encode(part, not remaining)) == part
        assert decoder.eof
        assert not decoder.unused_data


@pytest.mark.parametrize("coding", ENCODERS)
@pytest.mark.parametrize("size", [2_000, 20_000])
def test_output_is_no_larger_than_with_zlib_level_1(table: Encoders, coding: bytes, size: int) -> None:
    bodies = [TEXT[start : start + size] for start in range(0, 80_000, size)]
    outputs = [table[coding](size)(body, True) for body in bodies]
    assert [DECODERS[coding]()(output) for output in outputs] == bodies
    assert sum(map(len, outputs)) <= sum(len(zlib.compress(body, 1, 31)) for body in bodies)


@pytest.mark.parametrize("coding", ENCODERS)
@pytest.mark.parametrize("has_isal", [True, False])
def test_whole_body_is_no_larger_than_with_zlib_level_1(
    coding: bytes, has_isal: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_isal:
        monkeypatch.setitem(sys.modules, "isal", None)
    compress = runpy.run_path(encoders.__file__)["compress_body"]
    for size in (2_000, encoders.MIN_FAST_ZSTD_BYTES, 20_000):
        bodies = [TEXT[start : start + size] for start in range(0, 80_000, size)]
        outputs = [compress(coding, body) for body in bodies]
        assert [DECODERS[coding]()(output) for output in outputs] == bodies
        assert sum(map(len, outputs)) <= sum(len(zlib.compress(body, 1, 31)) for body in bodies)


def test_long_static_file_keeps_the_higher_zstd_level() -> None:
    assert len(encoders.compress_body(b"zstd", TEXT, True)) < len(encoders.compress_body(b"zstd", TEXT))


@pytest.mark.parametrize("coding", [b"gzip", b"br"])
def test_static_files_are_compressed_more_strongly(coding: bytes) -> None:
    assert len(STATIC_ENCODERS[coding](0)(TEXT, True)) < len(ENCODERS[coding](0)(TEXT, True))
    assert len(encoders.compress_body(coding, TEXT, True)) < len(encoders.compress_body(coding, TEXT))
