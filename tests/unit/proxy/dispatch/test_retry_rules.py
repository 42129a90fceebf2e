"""Whether a request is sent again after each sequence of failures, where it goes, and what that costs."""

from dataclasses import replace

import pytest

from loadbalancer.errors import (
    UpstreamBusyError,
    UpstreamClosedError,
    UpstreamConnectTimeoutError,
    UpstreamDeclinedError,
    UpstreamProtocolError,
    UpstreamRefusedError,
    UpstreamRemovedError,
    UpstreamStaleError,
    UpstreamTimeoutError,
    UpstreamUnprocessedError,
    UpstreamUnreachableError,
)
from loadbalancer.proxy.dispatch.dispatcher import Dispatcher
from loadbalancer.proxy.dispatch.retry import HEDGE_BURST, RetryBudget, can_retry
from loadbalancer.proxy.dispatch.retry_state import RetryState
from loadbalancer.proxy.dispatch.sticky import StickyCookie, compute_cookie_value
from loadbalancer.routing.upstream import Upstream
from loadbalancer.snapshot_publisher import SnapshotPublisher
from tests.support.fleet.fakes import make_snapshot
from tests.support.proxy.dispatch_rig import count_withdrawals

BUDGET = 10

ERRORS = {
    "refused": UpstreamRefusedError,
    "slow-connect": UpstreamConnectTimeoutError,
    "removed": UpstreamRemovedError,
    "declined": UpstreamDeclinedError,
    "closed": UpstreamClosedError,
    "unreachable": UpstreamUnreachableError,
    "busy": UpstreamBusyError,
    "stale": UpstreamStaleError,
    "unprocessed": UpstreamUnprocessedError,
    "timeout": UpstreamTimeoutError,
    "garbage": UpstreamProtocolError,
}


def make_service(replicas=4, budget=BUDGET):
    """Return a dispatcher, and its replicas, which take turns."""
    upstreams = [Upstream(f"S{number}", number, "fake", number) for number in range(1, replicas + 1)]
    source = SnapshotPublisher(make_snapshot(upstreams), lambda: True)
    retry_budget = RetryBudget(lambda: 0.0, ratio=0.0, min_per_second=budget / 10)
    return Dispatcher(source, retry_budget, 2.0, 10, StickyCookie("seat")), upstreams


def list_attempts(dispatcher, method, failures):
    """Let a request fail in these ways, and return the hostname of each attempt.

    An exclamation mark means that the attempt needs a new connection.
    """
    retry_state = RetryState("key")
    upstream = dispatcher.pick_first(retry_state)
    attempts = [upstream.hostname]

    for failure in failures.split():
        error = ERRORS[failure](failure)
        is_retryable = failure == "declined" or can_retry(
            error, idempotent=method != "POST", is_body_replayable=True, may_run_late=method == "GET"
        )
        if not dispatcher.should_retry(retry_state, upstream, error, is_retryable):
            break

        upstream = dispatcher.pick(retry_state)
        attempts.append(upstream.hostname + "!" * retry_state.needs_new_connection)

    return " ".join(attempts)


@pytest.mark.parametrize(
    ("method", "failures", "attempts", "reasons", "cost"),
    [
        # No replica has accepted the request.
        ("POST", "refused slow-connect refused", "S1 S2 S3 S4", {"refused": 3}, 0),
        ("POST", "removed removed removed", "S1 S2 S3 S4", {"left": 3}, 0),
        ("POST", "declined declined declined", "S1 S2 S3 S4", {"declined": 3}, 3),
        ("POST", "unprocessed", "S1 S1!", {"stale": 1}, 0),
        # A replica may have run it.
        ("POST", "closed", "S1", {}, 0),
        ("POST", "stale", "S1", {}, 0),
        ("DELETE", "closed", "S1 S2", {"closed": 1}, 1),
        ("DELETE", "unreachable", "S1", {}, 0),
        ("GET", "unreachable", "S1 S2", {"closed": 1}, 1),
        ("GET", "timeout", "S1", {}, 0),
        ("GET", "garbage", "S1", {}, 0),
        ("GET", "busy", "S1 S2", {"left": 1}, 0),
        # At most two replicas accept it.
        ("GET", "closed closed", "S1 S2", {"closed": 1}, 1),
        ("GET", "closed busy", "S1 S2", {"closed": 1}, 1),
        ("GET", "closed stale", "S1 S2", {"closed": 1}, 1),
        ("GET", "busy closed", "S1 S2", {"left": 1}, 0),
        ("GET", "busy busy", "S1 S2", {"left": 1}, 0),
        ("GET", "closed refused declined", "S1 S2 S3 S4", {"closed": 1, "refused": 1, "declined": 1}, 2),
        ("GET", "refused declined closed", "S1 S2 S3 S4", {"closed": 1, "refused": 1, "declined": 1}, 2),
        # A stale connection gets one free resend (RFC 9112, section 9.3.1), but may have been a crash.
        ("GET", "refused stale", "S1 S2 S2!", {"refused": 1, "stale": 1}, 0),
        ("GET", "stale stale", "S1 S1! S2!", {"stale": 1, "closed": 1}, 1),
        ("GET", "stale closed closed", "S1 S1! S2!", {"stale": 1, "closed": 1}, 1),
        ("GET", "stale refused closed", "S1 S1! S2!", {"stale": 1, "refused": 1}, 0),
    ],
    ids=str,
)
async def test_attempts_after_failures(method, failures, attempts, reasons, cost):
    dispatcher, _ = make_service()

    assert list_attempts(dispatcher, method, failures) == attempts
    assert +dispatcher.metrics.counters.retries == reasons
    assert count_withdrawals(dispatcher.try_spend_retry) == BUDGET - cost


@pytest.mark.parametrize(
    ("failure", "attempts"),
    [("refused", "S1 S2"), ("removed", "S1 S2"), ("stale", "S1 S1!"), ("closed", "S1"), ("declined", "S1")],
)
async def test_spent_budget_denies_only_retries_that_add_load(failure, attempts):
    """When all replicas die at once, so many requests are refused that their retries would be denied."""
    dispatcher, _ = make_service(budget=0)

    assert list_attempts(dispatcher, "GET", failure) == attempts
    assert dispatcher.metrics.counters.retries_denied == (attempts == "S1")


@pytest.mark.parametrize("failure", ["refused", "removed", "declined", "closed", "busy"])
async def test_retry_does_not_return_to_the_replica_that_has_just_failed(failure):
    dispatcher, (only,) = make_service(1)
    retry_state = RetryState("key")

    assert dispatcher.should_retry(retry_state, only, ERRORS[failure](failure), is_retryable=True)
    assert dispatcher.pick(retry_state) is None


async def test_second_close_on_one_replica_ends_the_request_even_after_a_refusal():
    dispatcher, (only,) = make_service(1)
    retry_state = RetryState("key")

    errors = [ERRORS[failure](failure) for failure in ("closed", "refused", "closed")]
    assert [dispatcher.should_retry(retry_state, only, error, True) for error in errors] == [
        True,
        True,
        False,
    ]


async def test_requests_fill_both_budgets():
    source = SnapshotPublisher(make_snapshot([]), lambda: True)
    dispatcher = Dispatcher(source, RetryBudget(lambda: 0.0, min_per_second=0.0), 2.0, 10)
    count_withdrawals(dispatcher.hedge_budget.withdraw)

    for _ in range(100):
        dispatcher.pick_first(RetryState("key"))

    assert count_withdrawals(dispatcher.try_spend_retry) == 20
    assert count_withdrawals(dispatcher.hedge_budget.withdraw) == 2


@pytest.mark.parametrize(
    ("replicas", "earlier_failure", "home", "is_retried"),
    [
        (2, None, None, True),
        (1, None, None, False),
        (3, "refused", None, True),
        (2, "refused", None, False),
        (3, "busy", None, False),
        (2, None, "S2", False),
        (3, "refused", "S1", True),
    ],
)
async def test_listed_status_is_retried_only_if_another_replica_may_take_the_request(
    replicas, earlier_failure, home, is_retried
):
    dispatcher, upstreams = make_service(replicas)
    retry_state = RetryState("key", [compute_cookie_value(home)] if home else [])
    if earlier_failure:
        dispatcher.should_retry(retry_state, upstreams[0], ERRORS[earlier_failure]("failed"), True)

    assert dispatcher.should_retry_status(retry_state, upstreams[-1]) == is_retried
    assert count_withdrawals(dispatcher.try_spend_retry) == BUDGET - is_retried


@pytest.mark.parametrize(
    ("other", "is_on_probation", "is_hedged", "cost"),
    [
        ("is ready", False, True, 1),
        ("is ready", True, True, 0),
        ("is a backup", False, False, 0),
        ("is a backup", True, True, 0),
        ("is a canary", False, False, 0),
        ("is a canary", True, False, 0),
        ("has refused", False, False, 0),
    ],
)
async def test_hedge_costs_a_token_only_if_it_is_sent_outside_probation(
    other, is_on_probation, is_hedged, cost
):
    dispatcher, (first, second) = make_service(2)
    retry_state = RetryState("key")
    if is_on_probation:
        first.work.stall.begin_probation(1.0)

    if other == "is a backup":
        second.weight = 0
        dispatcher.source.publish(replace(make_snapshot([first]), upstreams=(first, second)))
    elif other == "is a canary":
        second.version = 2
    elif other == "has refused":
        dispatcher.should_retry(retry_state, second, UpstreamRefusedError("refused"), True)

    dispatcher.hedge_budget.withdraw()  # A full budget would hide a wrong refund.
    assert dispatcher.pick_hedge(retry_state, first) is (second if is_hedged else None)
    assert dispatcher.metrics.counters.retries["hedge"] == is_hedged
    assert count_withdrawals(dispatcher.hedge_budget.withdraw) == HEDGE_BURST - 1 - cost


async def test_request_that_two_replicas_have_accepted_gets_no_hedge():
    dispatcher, upstreams = make_service()
    retry_state = RetryState("key")
    dispatcher.should_retry(retry_state, upstreams[0], UpstreamClosedError("closed"), True)

    assert dispatcher.pick_hedge(retry_state, upstreams[1]) is None


async def test_first_attempt_uses_the_replica_of_a_dedicated_connection_once():
    dispatcher, upstreams = make_service()
    retry_state = RetryState("key")
    retry_state.preferred = upstreams[2]

    assert dispatcher.pick_first(retry_state) is upstreams[2]
    assert dispatcher.pick(retry_state) is upstreams[0]


@pytest.mark.parametrize(
    ("failure", "requests", "retries"), [("closed", 1000, 500), ("declined", 1000, 200), ("closed", 150, 100)]
)
async def test_budget_of_a_burst_after_a_quiet_hour(failure, requests, retries):
    other, (upstream, *_) = make_service()
    seconds = 0.0
    dispatcher = Dispatcher(other.source, RetryBudget(lambda: seconds), 2.0, 10)

    seconds += 3600
    burst = [RetryState("key") for _ in range(requests)]
    for request in burst:
        dispatcher.review_loads(seconds)
        dispatcher.pick_first(request)

    error = ERRORS[failure](failure)
    assert sum(dispatcher.should_retry(request, upstream, error, True) for request in burst) == retries


@pytest.mark.parametrize(("later", "retries"), [(9, 199), (10, 500)])
async def test_closed_retry_suspends_the_wider_budget(later, retries):
    other, (upstream, *_) = make_service()
    seconds = 0.0
    budget = RetryBudget(lambda: seconds)
    dispatcher = Dispatcher(other.source, budget, 2.0, 10)
    assert list_attempts(dispatcher, "GET", "closed closed") == "S1 S2"

    seconds += later
    budget.requests += 999

    error = ERRORS["closed"]("closed")
    assert (
        sum(dispatcher.should_retry(RetryState("key"), upstream, error, True) for _ in range(999)) == retries
    )
