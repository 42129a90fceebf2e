"""What a certificate is for, how long it is valid, and how a CA validates its hosts. No I/O."""

from dataclasses import dataclass
from enum import Enum

DAY_SECONDS = 86400.0


RENEWAL_FRACTION = 2 / 3
"""The fraction of its lifetime after which a certificate is renewed."""


SHORT_LIFETIME_SECONDS, SHORT_RENEWAL_FRACTION = 10 * DAY_SECONDS, 1 / 2
"""A certificate whose lifetime is below `SHORT_LIFETIME_SECONDS` is renewed after `SHORT_RENEWAL_FRACTION` of
its lifetime, instead of after `RENEWAL_FRACTION`.
"""


def split_subject(subject: str) -> list[str]:
    """Return the hosts that a certificate's subject stands for: one hostname, or one or more IP addresses."""
    return subject.split(",")


def strip_wildcard(subject: str) -> str:
    """Return the domain that the CA validates for a subject: `example.com` for `*.example.com`."""
    return subject.removeprefix("*.")


class ChallengeType(Enum):
    """The supported ACME challenge types, in order of preference."""

    DNS = "dns-01"
    """The CA validates the host by looking up a TXT record (RFC 8555, section 8.4). Only this type can
    validate a wildcard, or a host that the CA cannot reach.
    """
    HTTP = "http-01"
    """The CA validates the host by fetching a token's response over HTTP on port 80 (RFC 8555, section 8.3).
    """
    TLS = "tls-alpn-01"
    """The CA validates the host by requesting a special certificate in a TLS handshake on port 443 (RFC
    8737).
    """


@dataclass(frozen=True, slots=True)
class ValidityPeriod:
    """The validity period of a certificate, in Unix time."""

    not_before: float
    not_after: float

    @property
    def lifetime(self) -> float:
        """The length of the period in seconds."""
        return self.not_after - self.not_before

    @property
    def renew_at(self) -> float:
        """The time at which to renew the certificate, unless the CA suggests an earlier one."""
        return self.not_before + self.lifetime * (
            SHORT_RENEWAL_FRACTION if self.lifetime < SHORT_LIFETIME_SECONDS else RENEWAL_FRACTION
        )
