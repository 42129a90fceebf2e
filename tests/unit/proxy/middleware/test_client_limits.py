"""Limits for each client: pending password checks, and which addresses count as one client."""

import asyncio
from collections.abc import Iterator
from unittest import mock

import pytest
from structlog.testing import capture_logs

from loadbalancer.admin.auth.sessions import MAX_LOGIN_BURST, LoginThrottle
from loadbalancer.api.log_codes import LogCode
from loadbalancer.proxy.middleware import basic_auth, rate_limit
from loadbalancer.proxy.middleware.password_checks import MAX_CACHE_MISSES, MAX_PENDING_CHECKS
from tests.support.middleware_rig import (
    ANN_CREDENTIALS,
    ANN_ENTRY,
    make_basic_auth_header,
    make_user_entry,
)
from tests.support.proxy.middleware import BlockedPasswordChecks, admission_status, make_context

CLIENT = "192.0.2.1"


@pytest.fixture
def checks() -> Iterator[BlockedPasswordChecks]:
    with mock.patch.object(basic_auth, "verify_password", BlockedPasswordChecks()) as made:
        yield made
        made.unblocked.set()


def abandon_guesses(rule: basic_auth.BasicAuth, count: int) -> None:
    """Start checks and never await them, as happens when a client resets its connections."""
    for number in range(count):
        assert callable(
            rule.on_request(make_context(CLIENT, **make_basic_auth_header("ann", f"guess {number}")))
        )


async def test_the_cache_does_not_confirm_a_guess_of_a_client_at_its_limit() -> None:
    rule = basic_auth.BasicAuth([ANN_ENTRY], "shop")
    assert await admission_status(rule, "198.51.100.1", **ANN_CREDENTIALS) == 200
    abandon_guesses(rule, MAX_PENDING_CHECKS)
    with capture_logs() as records:
        assert await admission_status(rule, CLIENT, **ANN_CREDENTIALS) == 429
        assert await admission_status(rule, CLIENT, **make_basic_auth_header("ann", "wrong")) == 429
    assert [(one.get("code"), one["client"]) for one in records] == [(LogCode.PASSWORD_REJECTED, CLIENT)] * 2
    assert await admission_status(rule, "192.0.2.2", **ANN_CREDENTIALS) == 200


async def test_a_cached_password_waits_for_the_earlier_guesses_of_its_client(
    checks: BlockedPasswordChecks,
) -> None:
    checks.unblocked.set()
    rule = basic_auth.BasicAuth([ANN_ENTRY], "shop")
    assert await admission_status(rule, "198.51.100.1", **ANN_CREDENTIALS) == 200
    abandon_guesses(rule, MAX_CACHE_MISSES)
    assert await admission_status(rule, CLIENT, **ANN_CREDENTIALS) == 200
    assert len(checks.calls) == 1 + MAX_CACHE_MISSES


@pytest.mark.usefixtures("checks")
async def test_abandoned_checks_expire() -> None:
    with mock.patch.object(basic_auth, "CHECK_TIMEOUT_SECONDS", 0):
        rule = basic_auth.BasicAuth([ANN_ENTRY], "shop")
    abandon_guesses(rule, MAX_PENDING_CHECKS - 1)
    assert await admission_status(rule, CLIENT, **ANN_CREDENTIALS) == 503
    assert (rule._checks._checks, rule._checks._queues) == ({}, {})


async def test_many_users_behind_one_address_sign_in_at_once() -> None:
    names = [f"user{number}" for number in range(3 * MAX_CACHE_MISSES)]
    rule = basic_auth.BasicAuth([make_user_entry(name, name) for name in names], "shop")
    requests = [admission_status(rule, CLIENT, **make_basic_auth_header(name, name)) for name in names * 2]
    assert set(await asyncio.gather(*requests)) == {200}


async def test_requests_with_the_same_wrong_password_share_one_check(checks: BlockedPasswordChecks) -> None:
    checks.unblocked.set()
    rule, outdated = basic_auth.BasicAuth([ANN_ENTRY], "shop"), make_basic_auth_header("ann", "outdated")
    assert set(await asyncio.gather(*[admission_status(rule, CLIENT, **outdated) for _ in range(50)])) == {
        401
    }
    assert len(checks.calls) == 1


async def test_a_check_outlives_the_requests_that_time_out(checks: BlockedPasswordChecks) -> None:
    rule = basic_auth.BasicAuth([ANN_ENTRY], "shop")
    with mock.patch.object(basic_auth, "CHECK_TIMEOUT_SECONDS", 0.001):
        assert [await admission_status(rule, CLIENT, **ANN_CREDENTIALS) for _ in range(3)] == [503] * 3
    checks.unblocked.set()
    assert await admission_status(rule, CLIENT, **ANN_CREDENTIALS) == 200
    assert len(checks.calls) == 1


@pytest.mark.slow
async def test_finished_checks_and_repeated_credentials_do_not_use_up_the_limit() -> None:
    rule = basic_auth.BasicAuth([ANN_ENTRY], "shop")
    for number in range(MAX_PENDING_CHECKS + 1):
        assert await admission_status(rule, CLIENT, **make_basic_auth_header("ann", f"typo {number}")) == 401
    assert (
        await asyncio.gather(*[admission_status(rule, CLIENT, **ANN_CREDENTIALS) for _ in range(100)])
        == [200] * 100
    )


@pytest.mark.parametrize(
    ("first", "second", "is_same_client"),
    [
        ("64:ff9b::192.0.2.1", "64:ff9b::192.0.2.2", False),
        ("64:ff9b::c000:201", "192.0.2.1", True),
        ("64:ff9b:1::192.0.2.1", "64:ff9b:1::192.0.2.2", False),
        ("2001:0:4136:e378:8000:63bf:3fff:fdd2", "2001:0:4136:e378:8000:63bf:3fff:fdd3", False),
        ("64:ff9b:2::1", "64:ff9b:2::2", True),
    ],
)
async def test_translated_ipv4_clients_have_their_own_limits(
    first: str, second: str, is_same_client: bool
) -> None:
    limit = rate_limit.RateLimiter(60, 1, float)
    assert [await admission_status(limit, one) for one in (first, second)] == [
        200,
        429 if is_same_client else 200,
    ]
    tokens = LoginThrottle(float)
    for _ in range(MAX_LOGIN_BURST):
        tokens.record_failure(first)
    assert (tokens.get_retry_after(second) > 0) is is_same_client
