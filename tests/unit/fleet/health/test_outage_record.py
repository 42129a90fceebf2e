"""For how long a replica is spared while all replicas fail their heartbeats."""

import pytest

from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.fleet.rules.health.shared_outage import OutageRecord, may_spare, update_outage_record

START_TIMEOUT = 30

NOTHING = RequestOutcomes()
FAILURE = RequestOutcomes(failures=1)


@pytest.mark.parametrize(
    ("periods", "accepts_requests", "downtime"),
    [
        pytest.param([(10, FAILURE), (5, FAILURE)], True, 15, id="failed requests"),
        pytest.param([(10, RequestOutcomes(orphaned=1))], True, 10, id="abandoned requests"),
        pytest.param([(10, FAILURE), (5, NOTHING)], True, 10, id="no visitors"),
        pytest.param([(10, NOTHING)], False, 10, id="visitors cannot reach it"),
        pytest.param([(10, NOTHING), (5, FAILURE)], True, 15, id="a failure after a pause"),
        pytest.param([(1000, FAILURE)], True, START_TIMEOUT, id="a failure after a long pause"),
        pytest.param([(10, FAILURE), (5, RequestOutcomes(1, 9)), (2, FAILURE)], True, 2, id="a success"),
    ],
)
def test_downtime_is_the_time_in_which_a_replica_has_served_nobody(periods, accepts_requests, downtime):
    record, now, outcomes = None, 100, RequestOutcomes(successes=7, failures=3, orphaned=2)
    for seconds, requests in [(0, NOTHING), *periods]:
        now, outcomes = now + seconds, outcomes + requests
        record = update_outage_record(record, outcomes, now, START_TIMEOUT, accepts_requests=accepts_requests)

    assert record.downtime == downtime


@pytest.mark.parametrize(
    ("downtime", "copies_state", "expected"),
    [(None, False, True), (149, False, True), (150, False, False), (1000, True, True)],
)
def test_replica_without_state_is_spared_for_five_start_timeouts(downtime, copies_state, expected):
    record = None if downtime is None else OutageRecord(0, NOTHING, downtime)

    assert may_spare(record, START_TIMEOUT, copies_state=copies_state) is expected
