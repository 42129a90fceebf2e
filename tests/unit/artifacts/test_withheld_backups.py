"""A backup is never uploaded, served or built into an image, whatever its name."""

import bz2
import gzip
import io
import lzma
import os
import subprocess
import sys
import tarfile

import pytest

from loadbalancer.artifacts.backup.recognition import is_backup
from loadbalancer.artifacts.file_selection import select_files
from loadbalancer.artifacts.static.checks import zstd
from loadbalancer.artifacts.static.tree import read_archive, read_directory
from loadbalancer.artifacts.withheld_files import WithheldFiles
from tests.support.folders import write_files
from tests.support.frozen.backups import thaw_backup
from tests.support.frozen.documents import FROZEN


def thaw(folder, tmp_path):
    return thaw_backup(FROZEN / folder, tmp_path / "thawed", {}).read_bytes()


def pack(files):
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, contents in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(contents)
            tar.addfile(member, io.BytesIO(contents))
    return archive.getvalue()


def recognize(contents):
    file = io.BytesIO(contents)
    result = is_backup(file)
    assert file.read() == contents
    return result


def test_the_backup_of_each_release_is_recognized(tmp_path):
    folders = [file.parent for file in FROZEN.rglob("backup.gz")]
    assert len(folders) > 10
    assert [folder for folder in folders if not recognize(thaw(folder, tmp_path))] == []


def test_python_may_lack_bz2_and_lzma():
    program = """
import io, sys
sys.modules["_bz2"] = sys.modules["_lzma"] = None
import loadbalancer.artifacts.file_selection
from loadbalancer.artifacts.backup.recognition import is_backup
print(is_backup(io.BytesIO(b"BZh9")))
"""
    assert subprocess.check_output([sys.executable, "-c", program]) == b"False\n"


@pytest.mark.parametrize("folder", ["process/1.14.0", "docker/1.14.0"], ids=["with code", "without code"])
def test_a_backup_is_recognized_in_other_forms(folder, tmp_path):
    backup = thaw(folder, tmp_path)
    for compress in (gzip.compress, bz2.compress, lzma.compress, zstd.compress):
        assert recognize(compress(backup))

    assert recognize(b"\x50\x2a\x4d\x18\4\0\0\0size" + zstd.compress(backup))
    assert recognize(backup[:1030])
    assert recognize(backup[:1536])
    with tarfile.open(fileobj=io.BytesIO(backup)) as tar:
        assert recognize(tar.extractfile("manifest.json").read())


@pytest.mark.parametrize(
    "contents",
    [
        b"",
        b'{"format":1,"name":"shop"}',
        *(b"\x1f\x8b broken", b"BZh is a word", b"\xfd7zXZ broken", b"\x28\xb5\x2f\xfd broken"),
        gzip.compress(b"body {}"),
        pack({"data/0/zero.png": b"0", "data/1/one.png": b"1"}),
        pack({"data/0/zero.png": b"0", "manifest.json": b'{"classes":1}'}),
        pack({f"blobs/sha256/{'a' * 64}": b"layer", "manifest.json": b"[]"}),
    ],
    ids=range(10),
)
def test_other_files_are_not_backups(contents):
    assert not recognize(contents)


def test_an_archive_may_begin_with_a_broken_link():
    link = tarfile.TarInfo("latest")
    link.type, link.linkname = tarfile.SYMTYPE, "absent"
    assert not recognize(link.tobuf() + bytes(2 * tarfile.BLOCKSIZE))


@pytest.fixture
def site(tmp_path):
    site = write_files(tmp_path.resolve() / "site", {"index.html": "", "old/keep.txt": ""})
    (site / "old/monday").write_bytes(thaw("process/1.14.0", tmp_path))
    return site


def test_a_backup_is_not_uploaded(site):
    selection = select_files(site, include=["*"])
    assert [entry.path for entry in selection.entries] == ["index.html", "old/keep.txt"]
    assert [warning.split(" with ")[0] for warning in selection.warnings] == ["old/monday is a backup"]


def test_a_backup_and_an_unnamed_env_file_are_not_served(site, tmp_path):
    write_files(site, {"staging.env": "KEY=secret", "OLD.ENV": "KEY=secret", "process.env/index.html": ""})
    (site / "studio.env").write_bytes(b"\x86\x16\x87\x96\xf6\xd6\x96\x36{}")
    with tarfile.open(tmp_path / "image.tar", "w") as tar:
        tar.add(site, "site")

    with (tmp_path / "image.tar").open("rb") as archive:
        of_image = read_archive(archive, "/site", lambda _: b"")
    for tree in (of_image, read_directory(str(site), lambda _: b"")):
        served = sorted(path for path, _ in tree.list_files())
        assert served == [b"/index.html", b"/old/keep.txt", b"/process.env/index.html", b"/studio.env"]
    assert any(warning.startswith("staging.env is uploaded") for warning in select_files(site).warnings)


@pytest.mark.parametrize("name", ["old/monday", "backup [1].tar", "#b.tar", "!b*.tar"])
def test_a_backup_stops_a_build_until_it_is_ignored(site, name):
    os.mkfifo(site / "pipe")
    (site / "old/monday").rename(site / name)
    with pytest.raises(ValueError, match="could contain the secrets") as refusal:
        WithheldFiles(site).check_build_context(site / "Dockerfile")

    write_files(site, {".dockerignore": str(refusal.value).split("`")[1]})
    WithheldFiles(site).check_build_context(site / "Dockerfile")
