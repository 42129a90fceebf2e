"""Selects the certificate for a connection by Server Name Indication (SNI, RFC 6066).

Certificates from `--tls-cert` take precedence over automatically issued ones. Each process polls the
certificate storage directory once a second. It therefore detects renewals on its own, and loads each
certificate before the first client needs it.
"""

import asyncio
import ssl
from collections.abc import Sequence

from loadbalancer.net.hostnames import covers_host, is_ip_address, normalize_hostname
from loadbalancer.proxy.tls import pem
from loadbalancer.proxy.tls.cache import CertificateCache, LoadedCertificate, load_certificate
from loadbalancer.proxy.tls.certificate import ChallengeType, split_subject
from loadbalancer.proxy.tls.context import CertificateSelector, KeyPair, TlsServerContext, create_tls_context
from loadbalancer.proxy.tls.storage import CertificateStorage
from loadbalancer.util.clock_and_random import wall_time

POLL_INTERVAL_SECONDS = 1.0
"""Interval between scans of the storage directory."""

ACME_TLS_PROTOCOL = "acme-tls/1"
"""The ALPN protocol of TLS-ALPN-01 validation (RFC 8737, section 6.2)."""


class SniSelector(CertificateSelector):
    """Selects a `--tls-cert` certificate or an automatically issued one, by the hostname that the client
    sends as SNI.

    Args:
        pairs: The certificate and key pairs from `--tls-cert`, if any. Each serves the hosts that it covers,
            and the first also serves hosts that have no certificate.
        cache: Provides automatically issued certificates and ACME challenge responses, or None if automatic
            certificates are off.
        ip_subject: The comma-separated IP addresses whose certificate serves clients that send no SNI, or
            empty if there are none.
    """

    def __init__(
        self, pairs: Sequence[KeyPair], cache: CertificateCache | None, ip_subject: str = ""
    ) -> None:
        untrusted = pem.create_self_signed("localhost", wall_time)
        self._fallback_pair = KeyPair(untrusted, untrusted)
        """A self-signed certificate for clients that send no SNI, such as health checks. It is used only if
        no other certificate applies.
        """
        super().__init__([self._fallback_pair])
        self._cache = cache
        self._ip_subject = ip_subject
        self.replace(pairs)
        if cache is not None:
            self.context.challenge_context = self._create_challenge_context(cache.storage)

    def has_manual_certificate(self, subject: str) -> bool:
        """Return whether a single `--tls-cert` certificate covers all hosts in `subject`."""
        return self._find_manual(subject) is not None

    def replace(self, pairs: Sequence[KeyPair]) -> None:
        manual = [load_certificate(pair) for pair in pairs]
        # `_current` is not restricted to any names, because it serves the hosts without a certificate.
        super().replace(pairs or [self._fallback_pair])
        self._manual, self._pairs = manual, pairs

    async def watch(self) -> None:
        """Poll the storage directory for new certificates until cancelled."""
        while self._cache is not None:
            await self.refresh()
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    async def refresh(self) -> None:
        """Load the new and changed certificate files from the storage directory, yielding to the event loop
        after each.
        """
        if (cache := self._cache) is None:
            return
        for subject in filter(None, (self._ip_subject, *cache.storage.list_hosts())):
            if cache.get(subject) is not cache.refresh(subject):
                await asyncio.sleep(0)

    def _select_context(self, name: str) -> TlsServerContext | None:
        if not name or is_ip_address(name):
            certificate = self._find_for_addresses()
            return certificate.context if certificate is not None else self._current
        try:
            certificate = self._find_for_hostname(normalize_hostname(name))
        except ValueError:
            certificate = None
        if certificate is not None:
            return certificate.context
        return self._current if self._manual else None

    def _find_for_addresses(self) -> LoadedCertificate | None:
        if not self._ip_subject:
            return None
        return self._find_manual(self._ip_subject) or self._find_issued(self._ip_subject)

    def _find_for_hostname(self, host: str) -> LoadedCertificate | None:
        if (manual := self._find_manual(host)) is not None:
            return manual
        exact = self._find_issued(host)
        if exact is not None and exact.validity is not None and wall_time() < exact.validity.renew_at:
            return exact
        # A host's own certificate stays in the storage, but nothing renews it once a wildcard has taken over.
        wildcard = self._find_issued("*." + host.partition(".")[2])
        return max(filter(None, (exact, wildcard)), key=_get_expiry, default=None)

    def _find_issued(self, subject: str) -> LoadedCertificate | None:
        if self._cache is None:
            return None
        return self._cache.get(subject) or self._cache.refresh(subject)

    def _find_manual(self, subject: str) -> LoadedCertificate | None:
        matching = [
            candidate
            for candidate in self._manual
            if all(covers_host(candidate.names, host) for host in split_subject(subject))
        ]
        # An exact match takes precedence over a wildcard.
        return max(matching, key=lambda candidate: subject in candidate.names, default=None)

    def _create_challenge_context(self, folder: CertificateStorage) -> ssl.SSLContext:
        """Create the context that serves TLS-ALPN-01 challenges."""
        context = create_tls_context(self._fallback_pair, [ACME_TLS_PROTOCOL])

        def select_challenge(tls: ssl.SSLObject, name: str | None, _context: ssl.SSLContext) -> int | None:
            challenge_pem = folder.read_challenge(ChallengeType.TLS, name or "")
            if challenge_pem is None:
                return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
            tls.context = create_tls_context(KeyPair(challenge_pem, challenge_pem), [ACME_TLS_PROTOCOL])
            return None

        context.sni_callback = select_challenge
        return context


def _get_expiry(certificate: LoadedCertificate) -> float:
    return certificate.validity.not_after if certificate.validity is not None else 0.0
