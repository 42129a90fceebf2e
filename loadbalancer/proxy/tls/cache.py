"""Caches the last valid TLS certificate from each file in the storage directory. The cached certificate stays
in use if its file is deleted or corrupted.

Entries are keyed by subject: one hostname, or a comma-separated list of IP addresses.
"""

import os
from dataclasses import dataclass

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.net.hostnames import covers_host
from loadbalancer.proxy.tls import pem
from loadbalancer.proxy.tls.certificate import ValidityPeriod, split_subject
from loadbalancer.proxy.tls.context import CertificateError, KeyPair, TlsServerContext, create_tls_context
from loadbalancer.proxy.tls.storage import CertificateStorage

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class LoadedCertificate:
    """A certificate that is ready to serve: its validated key pair, its TLS context and the hosts that it
    covers.
    """

    pair: KeyPair
    context: TlsServerContext
    names: frozenset[str]
    validity: ValidityPeriod | None
    """The validity period, or None for a `--tls-cert` certificate that OpenSSL accepts but `cryptography`
    cannot parse.
    """


def load_certificate(pair: KeyPair, subject: str = "") -> LoadedCertificate:
    """Create a TLS context from a certificate and its key, and parse the certificate's hosts and validity
    period.

    Args:
        subject: The hostname or comma-separated IP addresses that the certificate must cover, or empty to
            skip this check.

    Raises:
        CertificateError: The certificate or key is invalid, or the certificate does not cover the subject.
    """
    context = create_tls_context(pair)
    try:
        names, validity = pem.parse_certificate(pair.cert)
    except ValueError as error:  # OpenSSL accepted the certificate, but `cryptography` is stricter.
        if not subject:
            return LoadedCertificate(pair, context, frozenset(), None)
        raise CertificateError(f"cannot read {pair.cert_file}: {error}") from None
    if subject and not all(covers_host(names, host) for host in split_subject(subject)):
        name_list = ", ".join(sorted(names))
        raise CertificateError(f"{pair.cert_file} contains a certificate for {name_list}, not for {subject}")
    context.names = names
    return LoadedCertificate(pair, context, names, validity)


@dataclass(slots=True)
class _CacheEntry:
    """The last valid certificate from one file, with the data needed to detect changes to the file.

    Args:
        certificate: The last valid certificate, or None if there has been none.
        version: The file's mtime, inode and size, or empty if the file no longer contains that certificate.
        error: The load error that was last logged, or empty after a successful load.
    """

    path: str
    certificate: LoadedCertificate | None = None
    version: tuple[int, ...] = ()
    error: str = ""


class CertificateCache:
    """This process's in-memory cache of the certificates in a storage directory."""

    def __init__(self, storage: CertificateStorage) -> None:
        self.storage = storage
        self._entries: dict[str, _CacheEntry] = {}

    def get(self, subject: str) -> LoadedCertificate | None:
        """Return the cached certificate without checking its file, or None if there is none."""
        entry = self._entries.get(subject)
        return entry.certificate if entry is not None else None

    def is_lost(self, subject: str) -> bool:
        """Return whether a certificate is cached although its file was missing or corrupt at the last
        `refresh`.
        """
        return self.get(subject) is not None and not self._entries[subject].version

    def refresh(self, subject: str) -> LoadedCertificate | None:
        """Reload the subject's certificate file if it has changed. Return the last valid certificate, or None
        if there is none.
        """
        entry = self._entries.get(subject) or _CacheEntry(str(self.storage.get_certificate_path(subject)))
        try:
            status = os.stat(entry.path)
        except OSError:  # Do not cache misses, because clients can request any name.
            entry.version = ()
            return entry.certificate
        self._entries[subject] = entry

        version = (status.st_mtime_ns, status.st_ino, status.st_size)
        if version != entry.version:
            try:
                entry.certificate = load_certificate(KeyPair.from_combined_file(entry.path), subject)
            except CertificateError as error:
                # A file that is invalid is read again each time, but the same error is logged only once.
                if entry.error != str(error):
                    in_use = "the last valid certificate" if entry.certificate is not None else "none"
                    log.error(
                        "invalid certificate",
                        code=LogCode.CERTIFICATE_INVALID,
                        host=subject,
                        reason=str(error),
                        in_use=in_use,
                        has_fallback=entry.certificate is not None,
                    )
                entry.version, entry.error = (), str(error)
            else:
                entry.version, entry.error = version, ""

        return entry.certificate
