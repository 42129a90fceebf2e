"""Which containers get links to the files that have moved into a volume."""

import io
import tarfile
from pathlib import PurePath

import pytest

from loadbalancer.backends.docker.volumes.moved_files import select_moved

MOVED_AT = 100


def pack_record(types):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, kind in types.items():
            member = tarfile.TarInfo(f"record/{name}")
            member.type, member.linkname, member.mtime = kind, f"/app/data/{name}", MOVED_AT
            archive.addfile(member)
    return buffer.getvalue()


@pytest.mark.parametrize(
    ("directory", "image_time", "names"),
    [
        ("/app/data", MOVED_AT - 1, ["app.db", "a b.jpg"]),
        ("/app/data", MOVED_AT + 1, []),
        ("/data", MOVED_AT - 1, []),
    ],
)
def test_only_an_earlier_image_with_the_same_mount_point_gets_links(directory, image_time, names):
    archive = pack_record({"app.db": tarfile.SYMTYPE, "a b.jpg": tarfile.SYMTYPE, "app.py": tarfile.REGTYPE})
    assert select_moved(archive, PurePath(directory), image_time) == names
