import pytest

from loadbalancer.errors import (
    UpstreamClosedError,
    UpstreamConnectTimeoutError,
    UpstreamError,
    UpstreamRefusedError,
    UpstreamTimeoutError,
)
from loadbalancer.proxy.dispatch.retry import RetryBudget, can_retry
from tests.support.proxy.dispatch_rig import count_withdrawals


@pytest.mark.parametrize("idempotent", [True, False])
def test_unsent_request_is_retryable(idempotent: bool) -> None:
    for error in (UpstreamRefusedError("refused"), UpstreamConnectTimeoutError("too slow")):
        assert can_retry(error, idempotent=idempotent, is_body_replayable=True)
        assert not can_retry(error, idempotent=idempotent, is_body_replayable=False)


@pytest.mark.parametrize("idempotent", [True, False])
def test_sent_request_is_retryable_only_if_idempotent(idempotent: bool) -> None:
    error = UpstreamClosedError("closed")
    assert can_retry(error, idempotent=idempotent, is_body_replayable=True) is idempotent
    assert not can_retry(error, idempotent=idempotent, is_body_replayable=False)


@pytest.mark.parametrize("error", [UpstreamError("garbage"), UpstreamTimeoutError("silence")])
def test_no_retry_after_response_or_timeout(error: UpstreamError) -> None:
    assert not can_retry(error, idempotent=True, is_body_replayable=True)


class ManualClock:
    """A clock that the test sets."""

    now = 1000.0


def make_budget() -> tuple[RetryBudget, ManualClock]:
    clock = ManualClock()
    return RetryBudget(lambda: clock.now), clock


def spend(budget: RetryBudget) -> int:
    return count_withdrawals(budget.withdraw)


def test_budget_has_minimum() -> None:
    retry_budget, _ = make_budget()
    retry_budget.requests += 1
    assert spend(retry_budget) == 100, "ten a second, for ten seconds"


def test_budget_is_fifth_of_recent_requests() -> None:
    retry_budget, _ = make_budget()
    for _ in range(10_000):
        retry_budget.requests += 1
    assert spend(retry_budget) == 2_000


def test_budget_refills_over_time() -> None:
    retry_budget, clock = make_budget()
    for _ in range(1_000):
        retry_budget.requests += 1
    assert spend(retry_budget) == 200
    clock.now += 5
    assert spend(retry_budget) == 0
    clock.now += 5
    retry_budget.requests += 1
    assert spend(retry_budget) == 100
    for second in range(30):
        clock.now += 1
        for _ in range(500):
            retry_budget.requests += 1
        assert spend(retry_budget) <= 1_000, second


def test_each_second_of_retries_leaves_the_window_by_itself() -> None:
    retry_budget, clock = make_budget()
    for _ in range(30):
        retry_budget.withdraw()
    clock.now += 1
    assert spend(retry_budget) == 70

    clock.now += 9
    assert spend(retry_budget) == 30
    clock.now += 1
    assert spend(retry_budget) == 70


def test_each_request_of_the_last_ten_seconds_counts_once() -> None:
    retry_budget, clock = make_budget()
    clock.now += 40
    retry_budget.requests += 4_000
    assert spend(retry_budget) == 200, "a quarter of them are recent"

    for seconds in (0.5, 2):
        clock.now += seconds
        retry_budget.requests += 500
        assert spend(retry_budget) == 100
