"""Decides when to order a certificate and which ACME challenge to use. No I/O.

CAs rate-limit orders, especially failed ones: Let's Encrypt allows five failures per host and hour. Each
failure therefore increases the backoff, and failures are persisted across restarts. An attempt that never
reached the CA does not count toward its limits and is retried soon.

An unreachable CA is tried again after 1, 2, 4 and so on seconds, and then every minute. A failed order is
repeated at once with the next type of challenge, and then after a wait that grows from 5 minutes to 6 hours.
After 20 failures in a row, one order a day keeps the CA from blocking the host.
"""

from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum

from loadbalancer.proxy.tls.certificate import DAY_SECONDS, ChallengeType, ValidityPeriod
from loadbalancer.proxy.tls.order_attempts import INITIAL_RETRY_SECONDS, MAX_RETRY_SECONDS, OrderAttempts
from loadbalancer.util.backoff import backoff_delay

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

MAX_BUSY_SECONDS = 270.0
"""How long an order waits for a busy CA. The rest of a deployment's five minutes is left for the order."""

MIN_ARI_INTERVAL_SECONDS, MAX_ARI_INTERVAL_SECONDS = 3600.0, DAY_SECONDS / 2
"""The minimum and maximum interval between requests for the CA's suggested renewal time (ACME renewal
information, ARI).
"""


class IssuanceFailure(StrEnum):
    """The reason code for a failed ACME order. The values appear in the log: never change or reuse one."""

    CHALLENGE_FAILED = "challenge_failed"
    REFUSED = "ca_refused"
    BUSY = "ca_busy"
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

    # The CA can make a renewal earlier but never later, so that a wrong response cannot let the certificate
    # expire.
    if suggested_renewal is not None:
        due = min(due, suggested_renewal)
    if attempts.last > now:  # The clock has been set back since the last order.
        return due

    backoff = min(attempts.pause, _get_max_backoff(validity, attempts))
    return max(due, attempts.last + backoff, get_earliest_order_time(attempts))


def get_earliest_order_time(attempts: OrderAttempts) -> float:
    """Return the time before which the CA has asked for no further order (RFC 8555, section 6.6).

    Unlike our own backoff, this does not shrink when a certificate nears its expiry.
    """
    return attempts.last + min(attempts.retry_after, MAX_RETRY_AFTER_SECONDS)


def choose_busy_delay(retry_after: float, repeats: int, remaining: float) -> float | None:
    """Return the seconds after which to repeat a request to a busy CA, or None if the order must fail.

    Args:
        retry_after: The seconds that the CA asked to wait.
        repeats: How often the request has been repeated.
        remaining: The seconds for which the order may still wait.
    """
    if retry_after >= remaining:
        return None
    return min(max(retry_after, backoff_delay(INITIAL_RETRY_SECONDS, repeats, MAX_RETRY_SECONDS)), remaining)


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
