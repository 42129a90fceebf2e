"""Permissions, locking and challenge lookup in the certificate store."""

import re
from pathlib import Path

import pytest

from loadbalancer.proxy.tls.certificate import ChallengeType
from loadbalancer.proxy.tls.order_attempts import OrderAttempts
from loadbalancer.proxy.tls.storage import CertificateStorage, CertificateStorageError


def test_files_are_owner_only(tmp_path: Path) -> None:
    folder = CertificateStorage(tmp_path / "new")
    folder.save_certificate("example.com", b"key")
    folder.save_attempts("example.com", OrderAttempts(failures=1))
    assert folder.ensure_account_key(b"first") == folder.ensure_account_key(b"second") == b"first"
    files = [file for file in folder.path.rglob("*") if file.is_file()]
    assert {file.stat().st_mode & 0o777 for file in files} == {0o600}
    assert folder.path.stat().st_mode & 0o777 == 0o700


def test_tolerates_partial_files(tmp_path: Path) -> None:
    (tmp_path / ".example.com.pem.new").write_text("half")
    folder = CertificateStorage(tmp_path)
    folder.save_certificate("example.com", b"key")
    assert folder.get_certificate_path("example.com").read_bytes() == b"key"
    (tmp_path / "example.com.json").write_text("{")
    assert folder.load_attempts("example.com") == OrderAttempts()


def test_host_lock_is_exclusive(tmp_path: Path) -> None:
    first, second = CertificateStorage(tmp_path), CertificateStorage(tmp_path)
    with first.lock("example.com") as ours, second.lock("example.com") as theirs:
        assert (ours, theirs) == (True, False)
        with second.lock("example.org") as another:
            assert another
    with second.lock("example.com") as ours:
        assert ours


@pytest.mark.parametrize("name", ["", "..", ".x", "../example.com.pem", "a/b", "a\0b", "x" * 300, "ä"])
def test_challenge_lookup_cannot_read_other_files(tmp_path: Path, name: str) -> None:
    folder = CertificateStorage(tmp_path)
    folder.save_certificate("example.com", b"key")
    with folder.publish_challenge(ChallengeType.HTTP, "token", b"proof"):
        assert folder.read_challenge(ChallengeType.HTTP, "token") == b"proof"
        assert folder.read_challenge(ChallengeType.TLS, "token") is None, "each challenge has its own"
        assert folder.read_challenge(ChallengeType.HTTP, name) is None
    assert folder.read_challenge(ChallengeType.HTTP, "token") is None


def test_write_error_names_path(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    folder = CertificateStorage(tmp_path / "file")
    with pytest.raises(CertificateStorageError, match=r"/file/example\.com\.pem"):
        folder.save_certificate("example.com", b"key")
    with (
        pytest.raises(CertificateStorageError, match=re.escape(str(folder.path))),
        folder.lock("example.com"),
    ):
        pass
