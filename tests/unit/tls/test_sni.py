"""Certificate selection by SNI, and reloading of changed files."""

import asyncio
import shutil
import ssl
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.proxy.tls.certificate import ChallengeType
from loadbalancer.proxy.tls.context import KeyPair
from loadbalancer.proxy.tls.sni import ACME_TLS_PROTOCOL
from tests.support.tls.sni_rig import ADDRESSES, HOST, SniRig


@pytest.fixture
def served(tmp_path: Path) -> SniRig:
    return SniRig(tmp_path)


def test_selects_certificate_by_sni(served: SniRig) -> None:
    served.folder.save_certificate(HOST, served.issue(HOST))
    assert served.handshake_names(HOST) == [HOST]
    assert served.handshake_names(HOST.upper()) == [HOST]
    with pytest.raises(ssl.SSLCertVerificationError, match=r"self.signed"):
        served.handshake_names(None)
    with pytest.raises(ssl.SSLError):
        served.handshake_names("b.example.com")


def test_manual_certificate_is_default(tmp_path: Path) -> None:
    served = SniRig(tmp_path, by_hand=True)
    for host in (HOST, "own.example.com"):
        served.folder.save_certificate(host, served.issue(host, "from.the.folder"))
    assert served.handshake_names("own.example.com") == ["own.example.com"]
    assert served.handshake_names(HOST) == [HOST, "from.the.folder"]
    assert served.handshake_names("b.example.com") == ["own.example.com"]


def test_exact_name_beats_wildcard(tmp_path: Path) -> None:
    served = SniRig(tmp_path, by_hand=True)
    pairs = [KeyPair(own, own) for own in map(served.issue, ("*.example.com", HOST))]
    served.certificate.replace(pairs)
    assert served.handshake_names(HOST) == [HOST]
    assert served.handshake_names("b.example.com") == served.handshake_names(None) == ["*.example.com"]
    assert served.certificate.has_manual_certificate("b.example.com")
    assert not served.certificate.has_manual_certificate("example.org")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["damaged", "foreign", "without a key", "removed", "a folder"])
def test_keeps_last_valid_certificate(served: SniRig, fault: str, capsys: pytest.CaptureFixture[str]) -> None:
    served.folder.save_certificate(HOST, served.issue(HOST))
    assert served.handshake_names(HOST) == [HOST]
    file = served.folder.get_certificate_path(HOST)
    match fault:
        case "damaged":
            file.write_bytes(file.read_bytes()[:300])
        case "foreign":
            served.folder.save_certificate(HOST, served.issue("b.example.com"))
        case "without a key":
            served.folder.save_certificate(HOST, served.authority.cert_pem.bytes())
        case "removed":
            file.unlink()
        case "a folder":
            file.unlink()
            file.mkdir()
    for _ in range(2):
        assert served.handshake_names(HOST) == [HOST]
    told = capsys.readouterr().out
    assert told.count(LogCode.CERTIFICATE_INVALID) == (fault != "removed"), "once, and not for each client"
    assert fault == "removed" or str(file) in told
    assert "PRIVATE" not in told


def test_challenge_certificate_requires_acme_alpn(served: SniRig) -> None:
    served.folder.save_certificate(HOST, served.issue(HOST))
    with served.folder.publish_challenge(ChallengeType.TLS, HOST, served.issue(HOST, "proof.example.com")):
        assert served.handshake_names(HOST, ACME_TLS_PROTOCOL) == [HOST, "proof.example.com"]
        assert served.handshake_names(HOST) == [HOST]
    with pytest.raises(ssl.SSLError):
        served.handshake_names(HOST, ACME_TLS_PROTOCOL)


def test_loaded_certificate_survives_folder_removal(served: SniRig) -> None:
    served.folder.save_certificate(HOST, served.issue(HOST))
    asyncio.run(served.certificate.refresh())
    shutil.rmtree(served.folder.path)
    assert served.handshake_names(HOST) == [HOST]


def test_no_sni_gets_ip_certificate(tmp_path: Path) -> None:
    served = SniRig(tmp_path, by_hand=True)
    assert served.handshake_names(None) == ["own.example.com"]
    served.folder.save_certificate(ADDRESSES, served.issue(*ADDRESSES.split(",")))
    assert served.handshake_names(None) == ["192.0.2.1", "2001:DB8:0:0:0:0:0:1"]
