"""The user's own certificates (`--tls-cert`). One with a mistake is told, and costs no other its clients."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from loadbalancer.certificates.standing import CertificateFacts
from loadbalancer.settings import Settings
from loadbalancer.tls import CertificateError, KeyPair

if TYPE_CHECKING:
    from loadbalancer.certificates.held import Usable


class ByHand:
    """The last good content of each pair of files. They are read at once.

    Args:
        settings: Name the files.
    """

    def __init__(self, settings: Settings) -> None:
        self._files = dict(zip(settings.tls_cert, settings.tls_key, strict=True))
        self._good: dict[str, Usable] = {}
        self.troubles: dict[str, str] = {}
        """Why pairs could not be used when they were read last, by the file of the certificate."""
        self.read()

    @property
    def pairs(self) -> list[KeyPair]:
        """The pairs to use, in the order of the options."""
        return [self._good[file].pair for file in self._files if file in self._good]

    def read(self) -> None:
        """Read all files again."""
        self.troubles = {}
        for cert, key in self._files.items():
            from loadbalancer.certificates.held import load  # plain HTTP does without `cryptography`

            try:
                self._good[cert] = load(KeyPair.read(cert, key))
            except CertificateError as error:
                self.troubles[cert] = str(error)

    def standings(self) -> Iterator[CertificateFacts]:
        """Yield what is known of each."""
        for file in self._files:
            good, trouble = self._good.get(file), self.troubles.get(file, "")
            hosts, validity = (sorted(good.names), good.validity) if good is not None else ([], None)
            yield CertificateFacts(file, hosts, "file", validity, trouble)


def mistakes(settings: Settings) -> list[str]:
    """Say in words which of the certificates that options name cannot be used."""
    return list(ByHand(settings).troubles.values())
