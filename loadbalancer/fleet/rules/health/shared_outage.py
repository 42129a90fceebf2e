"""Decides how long replicas are kept while all of them fail their heartbeats. No I/O.

The cause is then probably something that they share, such as a database, and replacements would not even
start. One replica is therefore replaced first, and the others are spared until that has helped.

A replacement also fails if a spared replica holds a lock that it needs. From outside, that looks just like an
outage. A replica that serves nobody costs little to stop, so it is spared only for a limited time.

If several versions serve, one replica of each is replaced first. A replica that is already down or starting
counts as that first replacement for its version. One that is being added does not, because it may be waiting
for such a lock.
"""

from dataclasses import dataclass

from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes

SPARED_START_TIMEOUTS = 5
"""A replica that serves nobody is spared for this multiple of its start timeout."""


@dataclass(frozen=True, slots=True)
class OutageRecord:
    """What has become of an instance's requests since its heartbeats began to fail.

    Args:
        updated_at: The time of the latest heartbeat that has changed the record.
        outcomes: The instance's request counts at that time.
        downtime: For how many seconds the instance is known to have served nobody.
    """

    updated_at: float
    outcomes: RequestOutcomes
    downtime: float = 0.0


def update_outage_record(
    record: OutageRecord | None,
    outcomes: RequestOutcomes,
    now: float,
    start_timeout: float,
    *,
    accepts_requests: bool,
) -> OutageRecord:
    """Return an instance's record after a failed heartbeat. `record` is None if the previous one passed."""
    if record is None or outcomes.successes > record.outcomes.successes:
        return OutageRecord(now, outcomes)

    # A replica that merely has no visitors may well serve the next one.
    recent = outcomes - record.outcomes
    if accepts_requests and not (recent.failures or recent.orphaned):
        return record

    # On a quiet site, one failed request says little about the time before it.
    return OutageRecord(now, outcomes, record.downtime + min(now - record.updated_at, start_timeout))


def may_spare(record: OutageRecord | None, start_timeout: float, *, copies_state: bool) -> bool:
    """Return whether an instance may keep waiting for the replacement of another replica. One that holds
    replicated state always may, because stopping all of them would lose that state.
    """
    return copies_state or record is None or record.downtime < SPARED_START_TIMEOUTS * start_timeout
