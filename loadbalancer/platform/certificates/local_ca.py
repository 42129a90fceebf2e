"""The built-in certificate authority for `--tls-local`. It issues certificates immediately, but only clients
that trust its root certificate accept them.

The root certificate is persisted, so a browser has to trust it only once, even if hosts are added later.

The load balancer does not add that certificate to the system's trust store, because doing so needs root
privileges and changes what the whole machine trusts.
"""

from dataclasses import dataclass

from loadbalancer.platform.certificates.schedule import IssuanceError, RenewalInfo
from loadbalancer.proxy.tls import pem
from loadbalancer.proxy.tls.certificate import DAY_SECONDS, split_subject
from loadbalancer.proxy.tls.storage import CertificateStorage
from loadbalancer.util.clock_and_random import WallClock

LIFETIME_SECONDS = 30 * DAY_SECONDS
"""Lifetime of an issued certificate."""

ROOT_KEY_FILE, ROOT_CERT_FILE = "root.key", "root.crt"
"""The local CA's file names. `root.key` holds the private key and the root certificate, and `root.crt` holds
only the certificate.
"""


@dataclass(frozen=True)
class LocalCA:
    """A `CertificateIssuer` that signs certificates itself, with a root CA key that it creates and keeps in
    `storage`.
    """

    storage: CertificateStorage
    clock: WallClock

    def issue(self, subject: str, failures: int, current: bytes = b"") -> bytes:
        del failures, current
        return self._load_root().sign(split_subject(subject), self.clock, LIFETIME_SECONDS)

    def get_renewal_info(self, current: bytes) -> RenewalInfo:
        """Suggest renewing now if the current root CA did not sign the certificate, which happens after the
        root is recreated. Otherwise suggest no renewal time.
        """
        return RenewalInfo(None if self._load_root().has_signed(current) else self.clock())

    def _load_root(self) -> pem.RootCA:
        try:
            root = pem.RootCA(self.storage.ensure_key(ROOT_KEY_FILE, pem.create_root(self.clock)))
        except ValueError:
            raise IssuanceError(
                f"{self.storage.path / ROOT_KEY_FILE} is corrupt; delete it to create a new root",
                is_counted=False,
            ) from None
        self.storage.write_public_file(ROOT_CERT_FILE, root.certificate)
        return root
