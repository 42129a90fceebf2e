"""TLS server contexts, and the certificate and key pairs behind them. Certificates can be replaced without a
restart.

The control plane reads the certificate and key files, and uses a pair only if the key matches the
certificate. It keeps each pair in memory as PEM text, so that a proxy process that starts later does not
depend on the files.
"""

import os
import re
import ssl
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, Self

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.values.text_file import decode_text
from loadbalancer.util.libc import create_memory_file
from loadbalancer.util.private_files import explain_permission_error

ALPN_PROTOCOLS = ["h2", "http/1.1"]
"""The protocols that the server offers in the TLS handshake (ALPN, RFC 7301), in order of preference."""

_DER_START = re.compile(rb"\x30(?:[\x80-\x84]|.[\x02\x30])", re.DOTALL)
"""Matches the start of an ASN.1 sequence, which identifies a certificate or key in a binary format."""

_KEY_MISMATCH_MESSAGE = "the key does not match the certificate"
_INVALID_PEM_MESSAGE = "expected a complete certificate and its private key as PEM text (-----BEGIN …)"
_OPENSSL_MESSAGES = {
    "KEY_VALUES_MISMATCH": _KEY_MISMATCH_MESSAGE,
    "NO_CERTIFICATE_ASSIGNED": _KEY_MISMATCH_MESSAGE,
    "PEM_LIB": _INVALID_PEM_MESSAGE,
    None: _INVALID_PEM_MESSAGE,
}
"""User-facing messages for common OpenSSL reason codes."""


class CertificateError(Exception):
    """A certificate or its key cannot be used. The message names the file and the reason."""

    code = ErrorCode.INVALID_CERTIFICATE


@dataclass(frozen=True)
class KeyPair:
    """A certificate and its private key as PEM text. Neither appears in `repr` or in logs.

    Args:
        cert: The certificate, followed by its issuer chain.
        key: The unencrypted private key.
        cert_file: The certificate's file name, for error messages.
        key_file: The key's file name, for error messages.
    """

    cert: bytes = field(repr=False)
    key: bytes = field(repr=False)
    cert_file: str = "the certificate"
    key_file: str = "the key"

    @classmethod
    def from_files(cls, cert_file: str, key_file: str) -> Self:
        """Read the certificate and the key from separate files.

        Raises:
            CertificateError: A file cannot be read.
        """
        return cls(read_pem(cert_file), read_pem(key_file), cert_file, key_file)

    @classmethod
    def from_combined_file(cls, file: str) -> Self:
        """Read one file that contains the certificate and its key, in either order.

        Raises:
            CertificateError: The file cannot be read.
        """
        text = read_pem(file)
        return cls(text, text, file, file)


class TlsServerContext(ssl.SSLContext):
    """A TLS server context that also carries its key pair and hostnames."""

    names: Collection[str] | None = None
    """The hostnames that clients may request on connections that use this context, or None to allow any host.
    """
    challenge_context: ssl.SSLContext | None = None
    """The TLS context that answers ACME TLS-ALPN-01 challenges (RFC 8737), or None if challenges are not
    served.
    """
    pair: KeyPair
    _parsed: tuple[list[Any], Any] | None = None

    def parse_key_pair(self) -> tuple[list[Any], Any]:
        """Return the certificate chain and the key as `cryptography` objects, for QUIC.

        Raises:
            ValueError: `cryptography`, which is stricter than OpenSSL, cannot parse them.
        """
        if self._parsed is None:
            from cryptography import x509
            from cryptography.hazmat.primitives.serialization import load_pem_private_key

            # OpenSSL has already validated the key. Doing so again takes up to half a second.
            key = load_pem_private_key(self.pair.key, None, unsafe_skip_rsa_key_validation=True)
            self._parsed = x509.load_pem_x509_certificates(self.pair.cert), key
        return self._parsed


class CertificateSelector:
    """Provides the TLS context for new connections, and lets the certificate be replaced at runtime.

    Args:
        pairs: The certificate and key pairs. This base class serves all clients with the first pair.

    Raises:
        CertificateError: The first pair cannot be used.
    """

    def __init__(self, pairs: Sequence[KeyPair]) -> None:
        self._current = self.context = create_tls_context(pairs[0])
        """The TLS context to give to the listening socket. Its SNI callback switches each handshake to the
        current certificate.
        """
        self._pairs = pairs
        self.on_renewal: list[Callable[[CertificateSelector], None]] = []
        """Callbacks that `renew` calls after it has replaced the certificates."""

        def on_server_name(tls: ssl.SSLObject, name: str | None, _context: ssl.SSLContext) -> int | None:
            chosen = self._select_context(name or "")
            if chosen is None:
                return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
            tls.context = chosen
            return None

        self.context.sni_callback = on_server_name

    @property
    def pairs(self) -> Sequence[KeyPair]:
        """The certificate and key pairs in use. A failed `replace` leaves them unchanged."""
        return self._pairs

    def get_context(self, name: str) -> TlsServerContext | None:
        """Return the TLS context for the hostname that a client sent as SNI, or None to reject the
        connection. `name` is empty if the client sent no SNI.
        """
        return self._select_context(name)

    async def watch(self) -> None:
        """A hook in which subclasses load newly issued certificates until cancelled. This base class returns
        immediately.
        """

    def renew(self, pairs: Sequence[KeyPair]) -> None:
        """Replace the certificate and key pairs, and call the `on_renewal` callbacks, which pass the new
        pairs to the proxy processes.
        """
        self.replace(pairs)
        for callback in self.on_renewal:
            callback(self)

    def replace(self, pairs: Sequence[KeyPair]) -> None:
        """Use these certificate and key pairs for new connections. Open connections are not affected.

        Raises:
            CertificateError: A pair cannot be used. The current pairs stay in use.
        """
        # A context retains one certificate per key type (RSA, ECDSA), so a new pair needs a new context.
        self._current, self._pairs = create_tls_context(pairs[0]), pairs

    def _select_context(self, name: str) -> TlsServerContext | None:
        """Return the TLS context for an SNI hostname, or None to reject the connection. Subclasses override
        this to serve several certificates.
        """
        del name  # One certificate serves all hosts.
        return self._current


def read_pem(file: str) -> bytes:
    """Read a PEM file, and return it in UTF-8 for OpenSSL.

    Raises:
        CertificateError: The file cannot be read, or it is in a binary format.
    """
    try:
        data = Path(file).read_bytes()
    except PermissionError as error:
        raise CertificateError(f"cannot read {file}: {explain_permission_error(error)}") from None
    except OSError as error:
        raise CertificateError(f"cannot read {file}: {error.strerror}") from None
    if _DER_START.match(data) and b"-----BEGIN" not in data:
        raise CertificateError(
            f"cannot use {file}: it is binary (DER or PKCS #12), and PEM text is expected; convert a "
            "certificate with `openssl x509 -inform DER -in FILE`, a key with `openssl pkey -inform DER -in "
            "FILE`, or a .pfx file with `openssl pkcs12 -nodes -in FILE`"
        )

    try:
        # PEM itself is ASCII, and the comments around it may be in any code page.
        return decode_text(data, errors="replace").encode()
    except ValueError as error:
        raise CertificateError(f"cannot read {file}: {error}") from None


def create_tls_context(pair: KeyPair, protocols: Sequence[str] = ALPN_PROTOCOLS) -> TlsServerContext:
    """Create a TLS server context for a certificate and its key. The context requires TLS 1.2 or later and
    disables compression, as HTTP/2 demands (RFC 9113, section 9.2).

    Args:
        protocols: The ALPN protocols to offer.

    Raises:
        CertificateError: The certificate or key cannot be used.
    """
    context = TlsServerContext(ssl.PROTOCOL_TLS_SERVER)
    context.pair = pair
    if keylog_file := os.environ.get("SSLKEYLOGFILE"):
        context.keylog_filename = keylog_file  # Same behavior as `ssl.create_default_context`.
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION  # RFC 9113, section 9.2.1
    context.set_alpn_protocols(protocols)
    try:
        with _provide_as_file(pair.cert) as cert, _provide_as_file(pair.key) as key:
            context.load_cert_chain(cert, key, password=_reject_password_prompt)
    except ssl.SSLError as error:
        reason = _OPENSSL_MESSAGES.get(error.reason) or error.reason.lower().replace("_", " ")
        files = " with ".join(dict.fromkeys((pair.cert_file, pair.key_file)))
        raise CertificateError(f"cannot use {files}: {reason}") from None
    except OSError as error:
        raise CertificateError(f"cannot pass {pair.key_file} to OpenSSL: {error.strerror}") from None
    except ValueError as error:
        raise CertificateError(f"{pair.key_file}: {error}") from None
    return context


@contextmanager
def _provide_as_file(text: bytes) -> Iterator[str]:
    """Yield the path of a temporary file that contains `text`, because the `ssl` module loads certificates
    and keys only from files.

    The file has no directory entry and is readable only by this user. On Linux, it exists only in memory.
    """
    with _open_anonymous_file() as file:
        os.fchmod(file.fileno(), 0o600)
        file.write(text)
        file.seek(0)  # Seeking also flushes the file.
        yield f"/dev/fd/{file.fileno()}"


def _open_anonymous_file() -> IO[bytes]:
    try:
        return os.fdopen(create_memory_file("certificate"), "w+b")
    except OSError:
        return tempfile.TemporaryFile()


def _reject_password_prompt() -> str:
    # Without this callback, OpenSSL asks for the password on the terminal.
    raise ValueError("the key is encrypted; use an unencrypted key")
