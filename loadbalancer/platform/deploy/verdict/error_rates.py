"""Compares the failed requests of a new version with those of the old one, endpoint by endpoint.

A bot's errors then neither excuse a broken form nor add up to a fault. Only failures are recorded by
endpoint, so an endpoint's error rate is a part of all requests. The others dilute both versions alike.

The statistical test assumes that requests fail independently. Those of one burst do not, as when a database
restarts or a scanner passes. A few failures therefore prove nothing until they have come in several bursts.
"""

from loadbalancer.fleet.rules.health.failure_rates import has_higher_failure_rate, is_higher_rate
from loadbalancer.fleet.rules.health.request_outcomes import Rate, RequestOutcomes
from loadbalancer.platform.deploy.verdict.evidence import BURST_SECONDS, EndpointFailures, Evidence

ROLLBACK_LIKELIHOOD_RATIO = 100.0
"""Likelihood ratio required to conclude that the new version fails more often than the old one."""

EJECTION_LIKELIHOOD_RATIO = 20.0
"""The likelihood ratio that applies instead of `ROLLBACK_LIKELIHOOD_RATIO` when a replica of the new version
is ejected. It is lower because the ejection already suggests that the version is faulty.
"""

_WORSE_FACTOR = 2
"""An error rate is worse than another if it is more than this many times as high."""

_MIN_BURSTS = 3
"""After this many bursts at one endpoint, its failures no longer count as a brief disturbance."""

_MAX_FEW_FAILURES = 15
"""More failures than this can cause a rollback even if they come at once, or at different endpoints."""

_TOLERATED_RATE = 0.01
"""The error rate that a new version may have if too little is known about the old one."""

_OUTAGE_MARGIN_SECONDS = 30.0
"""An outage explains the failures of this much extra time, because a few may come close together."""


def list_suspects(evidence: Evidence) -> list[EndpointFailures]:
    """Return the endpoints at which the new version has a worse error rate, even if only by chance."""
    if not evidence.may_extend:
        return []

    baseline = _choose_baseline(evidence)
    failing = (each for each in evidence.history.endpoints.values() if each.new)
    return [each for each in failing if _is_worse(*_compute_rates(evidence, baseline, each))]


def is_in_doubt(evidence: Evidence) -> bool:
    """Return whether any endpoint is a suspect."""
    return bool(list_suspects(evidence))


def is_proven_worse(evidence: Evidence) -> bool:
    """Return whether the new version has failed more than chance or a brief disturbance can explain."""
    baseline = _choose_baseline(evidence) if evidence.may_extend else evidence.old
    is_far_worse = has_higher_failure_rate(evidence.new, baseline, likelihood_ratio=ROLLBACK_LIKELIHOOD_RATIO)
    if not evidence.may_extend:
        return is_far_worse

    suspects = [each for each in list_suspects(evidence) if not _may_be_outage(evidence, each)]
    if is_far_worse and _keeps_failing(suspects):
        return True

    rates = (_compute_rates(evidence, baseline, each) for each in suspects if each.bursts >= _MIN_BURSTS)
    return any(
        old.total and is_higher_rate(new, old, ROLLBACK_LIKELIHOOD_RATIO, min_requests=1, margin=0.0)
        for new, old in rates
    )


def is_only_new_failing(evidence: Evidence, since: float) -> bool:
    """Return whether the new version keeps failing after `since`, where the old one has never failed.

    If the old version has had few requests, no wait can make the difference significant. This weaker test
    decides when the time is up.
    """
    suspects = [each for each in list_suspects(evidence) if not each.old]
    is_still_failing = any(each.last_at > since for each in suspects)

    # The old version's errors on other paths can explain scattered failures, but not many at one endpoint.
    limit = _TOLERATED_RATE
    if all(each.new <= _MAX_FEW_FAILURES for each in suspects):
        limit = max(limit, _WORSE_FACTOR * _choose_baseline(evidence).failure_rate)

    return is_still_failing and evidence.new.failure_rate > limit and _keeps_failing(suspects)


def is_to_blame_for_ejection(evidence: Evidence) -> bool:
    """Return whether the new version, of which a replica was ejected, fails more often than the old one.

    No minimum of requests applies. An ejected replica gets no traffic, so it might never reach one.
    """
    return has_higher_failure_rate(
        evidence.new, evidence.old, likelihood_ratio=EJECTION_LIKELIHOOD_RATIO, min_requests=1
    )


def _choose_baseline(evidence: Evidence) -> RequestOutcomes:
    """Return the old version's lifetime, the larger sample, unless an outage has begun or ended since."""
    current, lifetime = evidence.old, evidence.history.old_lifetime
    has_begun = current.failure_rate > _WORSE_FACTOR * lifetime.failure_rate
    has_ended = has_higher_failure_rate(lifetime, current, likelihood_ratio=ROLLBACK_LIKELIHOOD_RATIO)
    return current if has_begun or has_ended else lifetime


def _compute_rates(
    evidence: Evidence, baseline: RequestOutcomes, endpoint: EndpointFailures
) -> tuple[Rate, Rate]:
    old = endpoint.old if baseline == evidence.history.old_lifetime else endpoint.old_concurrent
    new = min(round(endpoint.new), evidence.new.failures)
    return Rate(new, evidence.new.total), Rate(round(old), baseline.total)


def _is_worse(new: Rate, old: Rate) -> bool:
    # A rate that is already high can hardly double.
    is_far_worse = is_higher_rate(new, old, ROLLBACK_LIKELIHOOD_RATIO, min_requests=1)
    return is_far_worse or new.fraction > _WORSE_FACTOR * old.fraction


def _keeps_failing(endpoints: list[EndpointFailures]) -> bool:
    failures = sum(each.new - each.warm_ups for each in endpoints)
    return failures > _MAX_FEW_FAILURES or any(each.bursts >= _MIN_BURSTS for each in endpoints)


def _may_be_outage(evidence: Evidence, endpoint: EndpointFailures) -> bool:
    """Return whether the old version was failing about as many times a second when it last served."""
    # Trouble that began late in the old version's life hardly shows in its error rate. It may have begun
    # with any failure. As for the new version, the first two prove nothing.
    ages = sorted(max(BURST_SECONDS, evidence.history.old_served_at - at) for at in endpoint.old_times)
    per_second = max((count / age for count, age in enumerate(ages[_MIN_BURSTS - 1 :], start=1)), default=0.0)

    seconds = endpoint.last_at - endpoint.first_at + _OUTAGE_MARGIN_SECONDS
    return endpoint.new <= _WORSE_FACTOR * per_second * seconds
