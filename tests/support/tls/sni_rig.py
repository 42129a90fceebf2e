"""Runs the selection of certificates by SNI."""

import asyncio
import ssl
from pathlib import Path
from typing import Any

import trustme

from loadbalancer.proxy.tls.cache import CertificateCache
from loadbalancer.proxy.tls.context import ALPN_PROTOCOLS, KeyPair
from loadbalancer.proxy.tls.sni import ACME_TLS_PROTOCOL, SniSelector
from loadbalancer.proxy.tls.storage import CertificateStorage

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
