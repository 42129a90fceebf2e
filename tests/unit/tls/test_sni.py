"""Certificate selection by SNI, and reloading of changed files."""

import asyncio
import shutil
import ssl
from pathlib import Path
from typing import Any

import pytest
import trustme

from loadbalancer.log_codes import LogCode
from loadbalancer.tls.cache import CertificateCache
from loadbalancer.tls.context import ALPN_PROTOCOLS, KeyPair
from loadbalancer.tls.schedule import ChallengeType
from loadbalancer.tls.sni import ACME_TLS_PROTOCOL, SniSelector
from loadbalancer.tls.storage import CertificateStorage

HOST = "a.example.com"
ADDRESSES = "192.0.2.1,2001:db8::1"


class SniRig:
    """A directory of certificates."""

    def __init__(self, path: Path, *, by_hand: bool = False) -> None:
        self.authority = trustme.CA()
        self.folder = CertificateStorage(path)
        own = self.issue("own.example.com")
        self.certificate = SniSelector(
            [KeyPair(own, own)] if by_hand else [], CertificateCache(self.folder), ADDRESSES
        )

    def issue(self, *names: str) -> bytes:
        return self.authority.issue_cert(*names).private_key_and_cert_chain_pem.bytes()

    def handshake_names(self, host: str | None, protocol: str = ALPN_PROTOCOLS[0]) -> list[Any]:
        """Perform a client handshake, and return the names in the server's certificate."""
        asyncio.run(self.certificate.refresh())
        trust = ssl.create_default_context()
        self.authority.configure_trust(trust)
        trust.check_hostname = False
        trust.set_alpn_protocols([protocol])
        context = self.certificate.context
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = trust.wrap_bio(to_client, to_server, server_hostname=host)
        server = (
            context.challenge_context
            if protocol == ACME_TLS_PROTOCOL and context.challenge_context
            else context
        ).wrap_bio(to_server, to_client, server_side=True)
        for side in (client, server, client):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
        assert client.selected_alpn_protocol() == protocol
        return [name[1] for name in (client.getpeercert() or {})["subjectAltName"]]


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
