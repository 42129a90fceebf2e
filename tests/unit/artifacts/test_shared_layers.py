"""The filter that keeps a shared layer from being downloaded twice."""

import io
import tarfile

import pytest

from loadbalancer.artifacts.backup.shared_layers import LayerFilter

FILES = {"blobs/sha256/aa": b"a" * 1300, "blobs/sha256/bb": b"b" * 1024, "empty": b"", "manifest.json": b"[]"}


def build_archive(files: dict[str, bytes]) -> bytes:
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w") as archive:
        for name, contents in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(contents)
            archive.addfile(member, io.BytesIO(contents))
    return stream.getvalue()


@pytest.mark.parametrize("block_size", [1, 511, 512, 700, 100_000])
def test_drops_only_the_known_layer(block_size: int) -> None:
    whole = build_archive(FILES)
    layer_filter = LayerFilter(["sha256:aa"])
    starts = range(0, len(whole), block_size)
    filtered = b"".join(layer_filter.feed(whole[start : start + block_size]) for start in starts)

    with tarfile.open(fileobj=io.BytesIO(filtered)) as archive:
        found = {member.name: filtered[member.offset_data :][: member.size] for member in archive}
    assert found == dict(list(FILES.items())[1:])


def test_passes_everything_after_an_extended_header() -> None:
    whole = build_archive({"long" * 50: b"", **FILES})
    assert LayerFilter(["sha256:aa"]).feed(whole) == whole
