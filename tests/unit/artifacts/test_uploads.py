"""Uploads are resumable, and corrupt data is never used."""

import os
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.disk import DiskFullError
from loadbalancer.artifacts.uploads import (
    MAX_CHUNK_BYTES,
    Blob,
    CorruptedUploadError,
    UploadStore,
    compress_chunk,
    compute_blob,
)
from tests.support.assertions import expect_error

BLOB = compute_blob([b"abcdef"])


def test_chunks_are_idempotent_and_contiguous(tmp_path: Path) -> None:
    steps = [(2, b"cd", 0), (0, b"abc", 3), (0, b"a", 3), (4, b"ef", 3), (2, b"cdef", 6)]
    for offset, piece, received in steps:
        assert UploadStore(tmp_path).write_chunk(BLOB, offset, compress_chunk(piece)) == received
    with UploadStore(tmp_path).open(BLOB) as file:
        assert file.read() == b"abcdef"


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"abc",
        compress_chunk(b"abc")[:-1],
        compress_chunk(b"abc").replace(b"abc", b"abd"),
        compress_chunk(bytes(MAX_CHUNK_BYTES + 1)),
    ],
    ids=["empty", "plain", "short", "changed", "long"],
)
def test_rejects_corrupt_chunk(tmp_path: Path, body: bytes) -> None:
    with pytest.raises(CorruptedUploadError):
        UploadStore(tmp_path).write_chunk(Blob(digest=BLOB.digest, size=2 * MAX_CHUNK_BYTES), 0, body)
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize("arrived", [b"abc", b"abcdeX"])
def test_discards_upload_with_wrong_digest(tmp_path: Path, arrived: bytes) -> None:
    uploads = UploadStore(tmp_path)
    uploads.write_chunk(BLOB, 0, compress_chunk(arrived))
    with expect_error(CorruptedUploadError, ErrorCode.UPLOAD_CORRUPTED, BLOB.digest[:19]):
        uploads.open(BLOB)
    assert not os.listdir(tmp_path)


def test_rejects_upload_larger_than_free_space(tmp_path: Path) -> None:
    with expect_error(DiskFullError, ErrorCode.DISK_FULL, str(tmp_path)):
        UploadStore(tmp_path).write_chunk(Blob(digest=BLOB.digest, size=2**49), 0, compress_chunk(b"a"))


def test_removes_abandoned_uploads(tmp_path: Path) -> None:
    uploads, recent = UploadStore(tmp_path), compute_blob([b"x"])
    uploads.write_chunk(BLOB, 0, compress_chunk(b"abcdef"))
    os.utime(next(tmp_path.iterdir()), (0, 0))
    uploads.write_chunk(recent, 0, compress_chunk(b"x"))
    uploads.write_chunk(compute_blob([b"y"]), 0, compress_chunk(b"y"))
    assert (uploads.is_complete(BLOB), uploads.is_complete(recent)) == (False, True)


def test_creates_private_state_folder(tmp_path: Path) -> None:
    UploadStore(tmp_path / "state" / "uploads").write_chunk(BLOB, 0, compress_chunk(b"abcdef"))
    assert (tmp_path / "state").stat().st_mode & 0o777 == 0o700
