"""Decides when to order a certificate and which ACME challenge to use. No I/O.

CAs rate-limit orders, especially failed ones: Let's Encrypt allows five failures per host and hour. Each
failure therefore increases the backoff, and failures are persisted across restarts. An attempt that never
reached the CA does not count toward its limits and is retried soon.
"""

import random
from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, StrEnum
from typing import Self

from pydantic import BaseModel, ConfigDict, Field

from loadbalancer.util.backoff import backoff_delay, jittered_backoff

DAY_SECONDS = 86400.0

RENEWAL_FRACTION = 2 / 3
"""The fraction of its lifetime after which a certificate is renewed."""

SHORT_LIFETIME_SECONDS, SHORT_RENEWAL_FRACTION = 10 * DAY_SECONDS, 1 / 2
"""A certificate whose lifetime is below `SHORT_LIFETIME_SECONDS` is renewed after `SHORT_RENEWAL_FRACTION` of
its lifetime, instead of after `RENEWAL_FRACTION`.
"""

INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 300.0, 6 * 3600.0
"""The initial and maximum backoff after a failed order that counts toward the CA's rate limits. The first
retry has no backoff and uses the next ACME challenge type, if there is one.
"""

DAILY_RETRY_THRESHOLD = 20
"""The number of consecutive failures (about three days' worth) after which only one order a day is placed.
Let's Encrypt blocks a host whose orders fail more than once a day over several months.
"""

INITIAL_RETRY_SECONDS, MAX_RETRY_SECONDS = 1.0, 60.0
"""The initial and maximum backoff after failures that do not count toward the CA's rate limits, such as an
unreachable CA.
"""

MAX_BACKOFF_FRACTION = 1 / 8
"""Limits the backoff between orders to this fraction of the time until the current certificate expires. After
expiry, the fraction applies to the time since expiry.
"""

SUSTAINED_RETRY_SECONDS = 720.0
"""The shortest interval at which orders can keep failing without exceeding the Let's Encrypt limit of five
failures per host and hour.
"""

MAX_RETRY_AFTER_SECONDS = 7 * DAY_SECONDS
"""The longest wait between orders, even if the CA's `Retry-After` asks for more. The longest rate limit
windows of CAs are one week.
"""

MIN_ARI_INTERVAL_SECONDS, MAX_ARI_INTERVAL_SECONDS = 3600.0, DAY_SECONDS / 2
"""The minimum and maximum interval between requests for the CA's suggested renewal time (ACME renewal
information, ARI).
"""


def split_subject(subject: str) -> list[str]:
    """Return the hosts that a certificate's subject stands for: one hostname, or one or more IP addresses."""
    return subject.split(",")


def strip_wildcard(subject: str) -> str:
    """Return the domain that the CA validates for a subject: `example.com` for `*.example.com`."""
    return subject.removeprefix("*.")


class IssuanceFailure(StrEnum):
    """The reason code for a failed ACME order. The values appear in the log: never change or reuse one."""

    CHALLENGE_FAILED = "challenge_failed"
    REFUSED = "ca_refused"
    TIMEOUT = "ca_timeout"
    UNTRUSTED = "ca_untrusted"
    UNREACHABLE = "ca_unreachable"
    INVALID_RESPONSE = "ca_invalid_response"
    DNS_COMMAND_FAILED = "dns_command_failed"
    DNS_COMMAND_TIMEOUT = "dns_command_timeout"


class IssuanceError(Exception):
    """An attempt to obtain a certificate has failed.

    Args:
        reason: The error message.
        retry_after: The seconds that the CA asked to wait before the next order.
        is_counted: Whether the CA accepted or rejected an order, which may count toward its rate limits.
        code: How the exchange with the CA or the DNS hook failed, or None if the failure has another cause,
            such as an unreadable local file.
    """

    def __init__(
        self,
        reason: str,
        retry_after: float = 0.0,
        *,
        is_counted: bool = True,
        code: IssuanceFailure | None = None,
    ) -> None:
        super().__init__(reason)
        self.code = code
        self.retry_after = retry_after
        self.is_counted = is_counted


@dataclass(frozen=True, slots=True)
class RenewalInfo:
    """ACME renewal information (ARI, RFC 9773): when the CA wants a certificate to be renewed.

    Args:
        renew_at: The suggested renewal time, or None if the CA suggests none.
        recheck_after: The seconds after which to fetch the information again.
    """

    renew_at: float | None
    recheck_after: float = MAX_ARI_INTERVAL_SECONDS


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


class OrderAttempts(BaseModel):
    """The stored record of failed orders for one certificate. It is reset when a new certificate is issued.

    Args:
        failures: The number of failed orders that count toward the CA's rate limits.
        uncounted: The number of other failures, such as an unreachable CA, since the last counted failure.
        last: The Unix time of the last order.
        pause: The backoff in seconds before the next order.
        reason: Why the last order failed.
        lost: Whether the certificate file was deleted or corrupted, so that a new certificate is due.
    """

    model_config = ConfigDict(frozen=True, allow_inf_nan=False)

    failures: int = Field(default=0, ge=0)
    uncounted: int = Field(default=0, ge=0)
    last: float = 0.0
    pause: float = Field(default=0.0, ge=0)
    reason: str = ""
    lost: bool = False

    @property
    def problem(self) -> str:
        """A user-facing description of why the last order failed, or an empty string if none has failed."""
        reason = self.reason or ("earlier orders have failed" if self.failures else "")
        is_daily = self.failures >= DAILY_RETRY_THRESHOLD and not self.uncounted
        return (
            f"{reason}; after days of failures, the order is retried only once a day" if is_daily else reason
        )

    @property
    def is_first_retry_due(self) -> bool:
        """Whether only one order has failed, and the next one follows at once with another challenge type."""
        return self.failures == 1 and not self.uncounted and not self.pause

    def with_failure(
        self, now: float, rng: random.Random, retry_after: float = 0.0, reason: str = ""
    ) -> Self:
        """Return a copy that records a failed order which counts toward the CA's rate limits, with the
        resulting backoff.

        Args:
            rng: The source of jitter.
            retry_after: The seconds that the CA asked to wait before the next order.
            reason: The error message.
        """
        failures = self.failures + 1
        backoff = (
            DAY_SECONDS
            if failures >= DAILY_RETRY_THRESHOLD
            else jittered_backoff(failures, INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS, rng)
        )
        return self._replace_fields(
            failures=failures, uncounted=0, last=now, pause=max(retry_after, backoff), reason=reason
        )

    def with_uncounted_failure(
        self, now: float, rng: random.Random, retry_after: float = 0.0, reason: str = ""
    ) -> Self:
        """Return a copy that records a failure which does not count toward the CA's rate limits. See
        `with_failure` for the arguments.
        """
        backoff = backoff_delay(INITIAL_RETRY_SECONDS, self.uncounted, MAX_RETRY_SECONDS) * rng.uniform(
            0.8, 1.0
        )
        return self._replace_fields(
            uncounted=self.uncounted + 1, last=now, pause=max(retry_after, backoff), reason=reason
        )

    def without_backoff(self) -> Self:
        """Return a copy without the backoff, so that the next order is due at once. The failure count is
        kept, because those failures still count toward the CA's rate limits.
        """
        return self._replace_fields(pause=0.0, uncounted=0)

    def with_lost_certificate(self) -> Self:
        """Return a copy that records that the certificate file was deleted or corrupted."""
        return self._replace_fields(lost=True)

    def _replace_fields(self, **changed: object) -> Self:
        return self.model_copy(update=changed)


def get_next_order_time(
    validity: ValidityPeriod | None,
    attempts: OrderAttempts,
    now: float,
    suggested_renewal: float | None = None,
) -> float:
    """Return the time at which to order the next certificate.

    Args:
        validity: The current certificate's validity period, or None if there is no certificate.
        suggested_renewal: The renewal time that the CA suggested, or None if it has not suggested one.
    """
    # An order that failed stays due, whatever made it due originally.
    due = now if validity is None or attempts.lost or attempts.reason else validity.renew_at
    if suggested_renewal is not None:
        due = min(due, suggested_renewal)
    if attempts.last > now:  # The clock has been set back since the last order.
        return due
    return max(due, attempts.last + min(attempts.pause, _get_max_backoff(validity, attempts)))


def _get_max_backoff(validity: ValidityPeriod | None, attempts: OrderAttempts) -> float:
    """Return the maximum seconds to wait after a failed order. The maximum shrinks as the current certificate
    nears expiry, and grows again after it has expired.
    """
    if validity is None:
        return MAX_RETRY_AFTER_SECONDS
    # Certificates that last only hours come from private CAs, which have no such rate limit.
    minimum = (
        INITIAL_RETRY_SECONDS if attempts.uncounted else min(SUSTAINED_RETRY_SECONDS, validity.lifetime / 100)
    )
    return min(
        max(minimum, MAX_BACKOFF_FRACTION * abs(validity.not_after - attempts.last)), MAX_RETRY_AFTER_SECONDS
    )


def choose_challenge(offered: Collection[ChallengeType], failures: int) -> ChallengeType | None:
    """Choose an ACME challenge type. The types alternate after each failure, so if the CA cannot reach the
    port for one type, the next order uses another.

    Args:
        offered: The types that both the CA and this load balancer support.
        failures: The number of consecutive failures.

    Returns:
        The challenge type, or None if none is usable.
    """
    usable = [challenge for challenge in ChallengeType if challenge in offered]
    if len(usable) == len(ChallengeType):
        # A host that the CA cannot reach can pass only DNS-01, so that type gets every second order.
        usable = [ChallengeType.DNS, ChallengeType.HTTP, ChallengeType.DNS, ChallengeType.TLS]
    return usable[failures % len(usable)] if usable else None
