"""Reading the image archives of each Docker version, and finding shared layers."""

import gzip
import io
import json
import tarfile

import pytest

from loadbalancer.artifacts.image import count_shared_layers, read_saved_image
from loadbalancer.artifacts.uploads import compute_blob

PLAIN, GZIPPED = b"layer", gzip.compress(b"layer")


def make_image_archive(paths: list[str], contents: bytes) -> tarfile.TarFile:
    """An image that has one layer twice. Further paths are links to the first."""
    config = {
        "os": "linux",
        "architecture": "amd64",
        "rootfs": {"diff_ids": [compute_blob([PLAIN]).digest] * 2},
    }
    texts = {"manifest.json": [{"Config": "config", "Layers": paths}], "config": config}
    files = {paths[0]: contents, **{name: json.dumps(value).encode() for name, value in texts.items()}}
    with tarfile.open(fileobj=(made := io.BytesIO()), mode="w") as archive:
        for name, data in files.items():
            head = tarfile.TarInfo(name)
            head.size = len(data)
            archive.addfile(head, io.BytesIO(data))
        for name in {*paths} - {*files}:
            head = tarfile.TarInfo(name)
            head.type, head.linkname = tarfile.SYMTYPE, f"../{paths[0]}"
            archive.addfile(head)
    return tarfile.TarFile(fileobj=io.BytesIO(made.getvalue()))


@pytest.mark.parametrize(
    ("paths", "contents", "format"),
    [
        (["a/layer.tar", "b/layer.tar"], PLAIN, "tar"),
        ([f"blobs/sha256/{compute_blob([PLAIN]).digest[7:]}"] * 2, PLAIN, "tar"),
        ([f"blobs/sha256/{compute_blob([GZIPPED]).digest[7:]}"] * 2, GZIPPED, "tar+gzip"),
    ],
    ids=["before Engine 25", "since", "containerd"],
)
def test_reads_layer_formats(paths: list[str], contents: bytes, format: str) -> None:
    image, _ = read_saved_image(make_image_archive(paths, contents), "shop")
    assert [dict(layer) for layer in image.layers] == [
        {**dict(compute_blob([contents])), "format": format}
    ] * 2


@pytest.mark.parametrize(
    ("others", "shared"), [([], 0), (["xbc"], 0), (["a", "abx", "ax"], 2), (["abcd"], 3)]
)
def test_layer_is_shared_only_with_same_parents(others: list[str], shared: int) -> None:
    assert count_shared_layers([*"abc"], map(list, others)) == shared
