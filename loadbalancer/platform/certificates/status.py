"""Derives the status of a certificate, as shown by `loadbalancer status`, the dashboard, events and metrics.
No I/O.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Literal

from loadbalancer.api.advice import cite_page
from loadbalancer.api.commands import Command, Message
from loadbalancer.net.hostnames import covers_host, is_ip_address
from loadbalancer.platform.certificates.schedule import IssuanceFailure
from loadbalancer.proxy.tls.certificate import DAY_SECONDS, ValidityPeriod
from loadbalancer.util.clock_and_random import to_datetime

EXPIRY_WARNING_SECONDS, EXPIRY_WARNING_FRACTION = 14 * DAY_SECONDS, 1 / 4
"""A certificate counts as expiring soon when its remaining validity is less than both
`EXPIRY_WARNING_SECONDS` and `EXPIRY_WARNING_FRACTION` of its lifetime.
"""

CertificateSource = Literal["acme", "local", "file"]

RETRY_HINT = Message("`", Command("certificates", ["--retry"]), "` or SIGHUP")
REPLACE_HINT = Message("install a valid certificate and key, then reload them with ", RETRY_HINT)
ISSUANCE_HINT = Message(
    "see ", cite_page("docs/guides/https.md#troubleshooting"), "; to retry now, use ", RETRY_HINT
)


class CertificateStatus(StrEnum):
    """The status of a certificate."""

    VALID = "valid"
    ORDERING = "ordering"
    """There is no certificate yet, and the first order or its immediate retry is under way."""
    FAILING = "failing"
    """The certificate is valid, but renewing or reloading it fails."""
    ENDING = "ending"
    """The certificate expires soon and should already have been renewed."""
    EXPIRED = "expired"
    MISSING = "missing"
    """There is no certificate, because ordering or loading it has failed."""


REJECTED_STATUSES = (CertificateStatus.ORDERING, CertificateStatus.MISSING, CertificateStatus.EXPIRED)
"""The statuses in which a client's handshake fails."""

_STATUS_MESSAGES = {
    CertificateStatus.FAILING: "the certificate cannot be renewed",
    CertificateStatus.ENDING: "the certificate expires soon",
    CertificateStatus.EXPIRED: "the certificate has expired",
    CertificateStatus.MISSING: "there is no certificate",
}


@dataclass(frozen=True, slots=True)
class CertificateState:
    """The state of a certificate: its expiry time, its next renewal and any current problem."""

    name: str
    hosts: list[str]
    source: CertificateSource
    state: CertificateStatus
    ends: str | None
    renews: str | None
    trouble: str | None
    remedy: str | None


@dataclass(frozen=True, slots=True)
class CertificateInfo:
    """The facts about a certificate from which its status is derived.

    Args:
        name: The hostname or comma-separated IP addresses of an automatically issued certificate, or the file
            name of a `--tls-cert` certificate.
        hosts: The hosts that the certificate covers.
        validity: The validity period, or None if there is no certificate or its dates cannot be parsed.
        problem: Why the last order or reload failed, or empty if it did not.
        renew_at: The Unix time of the next order, or None if none is scheduled.
        failure: How the last order failed, or None if that is unknown.
        earliest_order_at: The Unix time before which the CA has asked for no further order.
    """

    name: str
    hosts: list[str]
    source: CertificateSource
    validity: ValidityPeriod | None
    problem: str = ""
    renew_at: float | None = None
    failure: IssuanceFailure | None = None
    earliest_order_at: float = 0.0

    def get_status(self, now: float) -> CertificateStatus:
        if self.validity is None and self.problem:
            return CertificateStatus.MISSING
        if self.validity is None:
            return CertificateStatus.VALID if self.source == "file" else CertificateStatus.ORDERING
        remaining = self.validity.not_after - now
        if remaining <= 0:
            return CertificateStatus.EXPIRED
        if remaining < min(EXPIRY_WARNING_SECONDS, EXPIRY_WARNING_FRACTION * self.validity.lifetime):
            return CertificateStatus.ENDING
        return CertificateStatus.FAILING if self.problem else CertificateStatus.VALID

    def is_trusted(self, now: float) -> bool:
        """Return whether clients accept the certificate."""
        return self.get_status(now) not in REJECTED_STATUSES

    def advise_on_new_host(self, now: float) -> str:
        """Return what to do after a deployment has got no certificate, or "" if the reason says it all."""
        if self.earliest_order_at > now:
            # The time is rounded up, so that a deployment at that second is not too early.
            end = to_datetime(math.ceil(self.earliest_order_at)).strftime("%Y-%m-%d %H:%M:%S")
            return Message(
                f"the CA has asked to wait until {end} UTC; deploy again then, or first end the wait with ",
                RETRY_HINT,
            )
        if self.failure is IssuanceFailure.CHALLENGE_FAILED:
            return "point the name at this server, open ports 80 and 443, and deploy again"
        if self.failure in (IssuanceFailure.BUSY, IssuanceFailure.TIMEOUT):
            return "deploy again later"
        return ""

    def describe(self, now: float) -> CertificateState:
        """Return the certificate's state at the Unix time `now` in the form shown to users, with formatted
        dates and a hint for any problem.
        """
        state = self.get_status(now)
        problem = ": ".join(filter(None, (_STATUS_MESSAGES.get(state), self.problem))) or None
        hint = REPLACE_HINT if self.source == "file" else ISSUANCE_HINT
        expires_at = format_rfc3339(self.validity.not_after) if self.validity is not None else None
        renew_at = format_rfc3339(self.renew_at) if self.renew_at is not None else None

        return CertificateState(
            self.name,
            self.hosts,
            self.source,
            state,
            expires_at,
            renew_at,
            problem,
            hint if problem else None,
        )


def describe_missing_host() -> CertificateState:
    """Return the state that stands for the certificate of a service that has no host to order one for."""
    return CertificateState(
        name="any host",
        hosts=[],
        source="acme",
        state=CertificateStatus.MISSING,
        ends=None,
        renews=None,
        trouble="the server uses HTTPS, and a service without a host gets no certificate",
        remedy=Message("set `host` to a domain that points to the server, and run `", Command("up"), "`"),
    )


def list_uncovered_hosts(hosts: Iterable[str], certificates: Sequence[CertificateState]) -> list[str]:
    """Return the hosts for which no certificate exists or is ordered. Only a wildcard covers a wildcard."""
    # Some clients accept a file without a list of names, so nothing shows which hosts it serves.
    if any(not each.hosts and each.state is not CertificateStatus.MISSING for each in certificates):
        return []

    names = {name for certificate in certificates for name in certificate.hosts}
    return [host for host in hosts if not covers_host(names, host.strip("[]"))]


def describe_uncovered_hosts(hosts: Sequence[str]) -> CertificateState:
    """Return the state that stands for a certificate that the server neither has nor can order."""
    remedy = "correct `host`, or add a certificate to the server's `tls-cert`"
    if any(host.startswith("*") for host in hosts):
        remedy += (
            ". You can replace a wildcard with its names. With ACME, a wildcard needs `acme-dns-command`"
        )
    if any(is_ip_address(host.strip("[]")) for host in hosts):
        remedy += ". To have one issued for an IP address, list it in `acme-host`"

    return CertificateState(
        name=", ".join(hosts),
        hosts=[],
        source="file",
        state=CertificateStatus.MISSING,
        ends=None,
        renews=None,
        trouble=f"no certificate covers {', '.join(hosts)}, so clients get an error there",
        remedy=remedy,
    )


def format_rfc3339(time: float) -> str:
    """Format a Unix time as an RFC 3339 timestamp in UTC."""
    return to_datetime(time).strftime("%Y-%m-%dT%H:%M:%SZ")
