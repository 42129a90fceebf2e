"""Middleware without sockets: rate limits, basic authentication and content encoding."""

import asyncio
from collections.abc import Iterator
from unittest import mock

import pytest

from loadbalancer.proxy.middleware import basic_auth, rate_limit
from loadbalancer.proxy.middleware.encoders import negotiate_encoding
from tests.support.middleware_rig import ANN_ENTRY, make_basic_auth_header, make_user_entry
from tests.support.proxy.middleware import BlockedPasswordChecks, admission_status, make_context


@pytest.mark.parametrize(("interval", "burst"), [(0.01, 100), (0.1, 1), (6, 10), (3.6, 7), (3600, 1)])
def test_rate_limit_burst_rate_and_retry_after(interval: float, burst: int) -> None:
    now, asking = 1e6, make_context("192.0.2.1")
    middleware = rate_limit.RateLimiter(interval, burst, lambda: now)
    for _ in range(2):  # A long idle period accumulates no more than the burst.
        assert [middleware.on_request(asking) is None for _ in range(burst + 5)] == [True] * burst + [
            False
        ] * 5
        passed = 0
        for _ in range(1000):
            now += interval / 10
            passed += middleware.on_request(asking) is None
        assert passed == 100
        rejection = middleware.on_request(asking)
        assert rejection is not None
        wait = int(dict(rejection.headers)["Retry-After"])
        assert 1 <= wait < interval + 1
        now += wait
        assert middleware.on_request(asking) is None
        now += 10 * burst * interval + 1


async def test_ipv6_network_counts_as_one_client() -> None:
    middleware = rate_limit.RateLimiter(60, 1, float)
    addresses = ["2001:db8:0:1::1", "2001:db8:0:1:f::2", "2001:db8:0:2::1", "192.0.2.1", "192.0.2.2"]
    assert [await admission_status(middleware, one) for one in addresses] == [200, 429, 200, 200, 200]


async def test_rate_limit_table_is_bounded() -> None:
    now = 0.0
    middleware = rate_limit.RateLimiter(60, 1, lambda: now)
    await admission_status(middleware, "192.0.2.1")
    with mock.patch.object(rate_limit, "MAX_TRACKED_CLIENTS", 50):
        for number in range(200):
            assert await admission_status(middleware, f"198.51.100.{number}") == 200
            assert await admission_status(middleware, "192.0.2.1") == 429
            assert min(number, 45) < len(middleware._full_at) <= 50
    now = 61
    for _ in range(rate_limit.MIN_REQUESTS_PER_EVICTION):
        await admission_status(middleware, "192.0.2.1")
    assert len(middleware._full_at) == 1


@pytest.fixture
def checks() -> Iterator[BlockedPasswordChecks]:
    with mock.patch.object(basic_auth, "verify_password", BlockedPasswordChecks()) as made:
        yield made
        made.unblocked.set()


async def test_password_checks_are_cached_and_fair(checks: BlockedPasswordChecks) -> None:
    middleware = basic_auth.BasicAuth([ANN_ENTRY], "shop")
    guesses = [
        admission_status(middleware, "192.0.2.1", **make_basic_auth_header("ann", f"guess {number}"))
        for number in range(5)
    ]
    visits = [
        admission_status(middleware, f"198.51.100.{number % 3}", **make_basic_auth_header("ann", "sesame"))
        for number in range(9)
    ]
    asking = asyncio.gather(*guesses, *visits)
    await asyncio.sleep(0)
    checks.unblocked.set()
    assert await asking == [401] * 5 + [200] * 9
    assert [password for password, _ in checks.calls].index(b"sesame") == 1
    assert len(checks.calls) == 6
    assert (
        middleware.on_request(make_context("203.0.113.1", **make_basic_auth_header("ann", "sesame"))) is None
    )
    assert (middleware._checks._checks, middleware._checks._queues) == ({}, {})


async def test_unknown_user_costs_one_hash_check(checks: BlockedPasswordChecks) -> None:
    checks.unblocked.set()
    middleware = basic_auth.BasicAuth([ANN_ENTRY, make_user_entry("bob", "sesame", cost=5)], "shop")
    assert [
        await admission_status(middleware, "192.0.2.1", **make_basic_auth_header("eve", "sesame"))
        for _ in range(4)
    ] == [401] * 4
    assert len(checks.calls) == 4
    assert len(set(checks.calls)) == 1


async def test_password_check_times_out(checks: BlockedPasswordChecks) -> None:
    with mock.patch.object(basic_auth, "CHECK_TIMEOUT_SECONDS", 0.01):
        assert (
            await admission_status(
                basic_auth.BasicAuth([ANN_ENTRY], "shop"), "192.0.2.1", **make_basic_auth_header("ann", "x")
            )
            == 503
        )


@pytest.mark.parametrize(
    ("accept", "coding"),
    [
        ("gzip, deflate, br, zstd", "zstd"),
        ("gzip, deflate, br", "br"),
        ("GZIP;q=1.0,\tbr; q=0.5", "gzip"),
        ("*", "gzip"),
        ("br;q=0, gzip;q=0.1", "gzip"),
        *[
            (one, "")
            for one in ("", "deflate", "gzip;q=0, *", "gzip;q=x", "gzip;q=nan", "identity, br;q=0.5")
        ],
    ],
)
def test_negotiates_content_encoding(accept: str, coding: str) -> None:
    assert negotiate_encoding(accept.encode()) == coding.encode()
