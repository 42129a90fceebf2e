"""Picking a replica, picking another after a failure, and waiting for one, on a virtual clock."""

import asyncio
import time
from collections.abc import Callable

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import (
    NoReplicaError,
    UpstreamClosedError,
    UpstreamConnectTimeoutError,
    UpstreamError,
    UpstreamProtocolError,
    UpstreamRefusedError,
    UpstreamStaleError,
    UpstreamTimeoutError,
)
from loadbalancer.proxy.core.session import ClientDisconnectedError
from loadbalancer.proxy.dispatch.dispatcher import RETRY_ALL_SECONDS, Dispatcher
from loadbalancer.proxy.dispatch.retry import RetryBudget
from loadbalancer.proxy.dispatch.retry_state import RetryState
from loadbalancer.routing.snapshot import Snapshot
from loadbalancer.routing.upstream import Upstream
from tests.support.assertions import assert_mentions, expect_error
from tests.support.fleet.fakes import advance_time, make_snapshot, now
from tests.support.proxy.dispatch_rig import dispatch, stay_connected


class FakePublisher:
    """Publishes the snapshots of a test."""

    def __init__(self, *upstreams: Upstream) -> None:
        self.expects_upstream = True
        self.asleep = False
        self.waiting = asyncio.Event()
        """Set when a request begins to wait."""
        self.on_change: list[Callable[[], None]] = []
        self._changed = asyncio.Event()
        self.snapshot: Snapshot = make_snapshot(upstreams)

    def publish(self, *upstreams: Upstream) -> None:
        self.snapshot = make_snapshot(upstreams)
        self._changed.set()
        self._changed = asyncio.Event()
        for callback in self.on_change:
            callback()

    def request_waits(self) -> None:
        self.waiting.set()

    async def next_snapshot(self) -> None:
        await self._changed.wait()


def make_upstream(number: int) -> Upstream:
    return Upstream(f"S{number}", number, "fake", number)


def make_dispatcher(source: FakePublisher, size: int = 10) -> Dispatcher:
    return Dispatcher(source, RetryBudget(now), queue_timeout=2.0, queue_size=size)


async def dispatch_with_outcomes(
    source: FakePublisher,
    *outcomes: type[UpstreamError] | None,
    may_repeat: Callable[[UpstreamError], bool] = lambda error: True,
) -> list[str]:
    """Dispatch a request whose attempts have these outcomes.

    Returns:
        The hostname for each attempt, followed by `!` if the attempt required a new connection.
    """
    tried: list[str] = []
    left = iter(outcomes)

    async def attempt(upstream: Upstream, fresh: bool) -> None:
        assert upstream.in_flight == 1
        tried.append(upstream.hostname + "!" * fresh)
        if error := next(left):
            raise error("so it is")

    await dispatch(make_dispatcher(source), RetryState("key"), attempt, may_repeat, stay_connected)
    return tried


@pytest.mark.virtual_time
async def test_healthy_replica_is_tried_once() -> None:
    one = make_upstream(1)
    assert await dispatch_with_outcomes(FakePublisher(one), None) == ["S1"]
    assert one.in_flight == 0


@pytest.mark.virtual_time
async def test_fails_over_after_refused_connection() -> None:
    source = FakePublisher(make_upstream(1), make_upstream(2), make_upstream(3))
    assert await dispatch_with_outcomes(source, UpstreamRefusedError, UpstreamRefusedError, None) == [
        "S1",
        "S2",
        "S3",
    ]
    assert all(one.in_flight == 0 for one in source.snapshot.upstreams)


@pytest.mark.virtual_time
async def test_stale_connection_reconnects_to_same_replica() -> None:
    """RFC 9112, section 9.3.1: the connection failed, not the replica."""
    one = make_upstream(1)
    assert await dispatch_with_outcomes(FakePublisher(one), UpstreamStaleError, None) == ["S1", "S1!"]
    assert one.consecutive_failures == 0


@pytest.mark.virtual_time
async def test_failures_after_stale_connection_count() -> None:
    one = make_upstream(1)
    with pytest.raises(UpstreamClosedError):
        await dispatch_with_outcomes(
            FakePublisher(one), UpstreamStaleError, UpstreamClosedError, UpstreamClosedError
        )
    assert one.consecutive_failures == 1, "the second close may be the fault of the request"


@pytest.mark.virtual_time
async def test_non_retryable_request_fails_on_stale_connection() -> None:
    one = make_upstream(1)
    with pytest.raises(UpstreamStaleError):
        await dispatch_with_outcomes(
            FakePublisher(one), UpstreamStaleError, None, may_repeat=lambda error: False
        )
    assert one.consecutive_failures == 0


@pytest.mark.virtual_time
async def test_does_not_reconnect_to_removed_replica() -> None:
    one, two = make_upstream(1), make_upstream(2)
    source, route = FakePublisher(one, two), RetryState("key")
    dispatcher = make_dispatcher(source)
    assert dispatcher.should_retry(route, one, UpstreamStaleError("it ended"), is_retryable=True)
    source.publish(two)
    assert dispatcher.pick(route) is two


@pytest.mark.virtual_time
async def test_non_retryable_request_is_not_retried() -> None:
    source = FakePublisher(make_upstream(1), make_upstream(2))
    with pytest.raises(UpstreamRefusedError):
        await dispatch_with_outcomes(source, UpstreamRefusedError, None, may_repeat=lambda error: False)


@pytest.mark.virtual_time
async def test_retries_refusing_replicas_until_timeout() -> None:
    started_at = now()
    assert (
        await dispatch_with_outcomes(
            FakePublisher(make_upstream(1)), UpstreamRefusedError, UpstreamRefusedError, None
        )
        == ["S1"] * 3
    )
    assert now() - started_at == pytest.approx(2 * RETRY_ALL_SECONDS)
    started_at = now()
    with pytest.raises(UpstreamRefusedError):
        await dispatch_with_outcomes(FakePublisher(make_upstream(1)), *[UpstreamRefusedError] * 10)
    assert now() - started_at == pytest.approx(2.0)


@pytest.mark.virtual_time
async def test_snapshot_changes_do_not_delay_retry() -> None:
    source = FakePublisher(one := make_upstream(1))
    started_at = now()
    dispatching = asyncio.create_task(dispatch_with_outcomes(source, UpstreamRefusedError, None))
    while not dispatching.done():
        await advance_time(0.1)
        source.publish(one)
    assert await dispatching == ["S1"] * 2
    assert now() - started_at == pytest.approx(RETRY_ALL_SECONDS, abs=0.1)


@pytest.mark.virtual_time
async def test_does_not_retry_replica_after_connect_timeout() -> None:
    """Each attempt takes seconds, which `--queue-timeout` does not limit."""
    started_at = now()
    with pytest.raises(UpstreamConnectTimeoutError):
        await dispatch_with_outcomes(
            FakePublisher(make_upstream(1), make_upstream(2)),
            UpstreamRefusedError,
            UpstreamConnectTimeoutError,
            None,
        )
    assert now() - started_at == pytest.approx(RETRY_ALL_SECONDS)


@pytest.mark.virtual_time
async def test_tries_new_replica_after_connect_timeout() -> None:
    source = FakePublisher(one := make_upstream(1))
    dispatching = asyncio.create_task(
        dispatch_with_outcomes(source, UpstreamRefusedError, UpstreamConnectTimeoutError, None)
    )
    await advance_time(0.9 * RETRY_ALL_SECONDS)
    source.publish(one, two := make_upstream(2))
    await advance_time(0.9 * RETRY_ALL_SECONDS)
    source.publish(one, two, make_upstream(3))
    assert await dispatching == ["S1", "S2", "S3"]


async def test_keeps_waiting_when_removal_coincides_with_retry() -> None:
    """A busy event loop sees the removal and the retry timer in the same iteration."""
    source = FakePublisher(make_upstream(1))
    dispatching = asyncio.create_task(dispatch_with_outcomes(source, UpstreamRefusedError, None))
    await source.waiting.wait()
    source.waiting.clear()
    time.sleep(RETRY_ALL_SECONDS)  # noqa: ASYNC251 - it keeps the loop busy
    source.publish()
    await source.waiting.wait()
    source.publish(make_upstream(2))
    assert await dispatching == ["S1", "S2"]


@pytest.mark.virtual_time
async def test_replacement_gets_retried_request() -> None:
    source = FakePublisher(make_upstream(1))
    dispatching = asyncio.create_task(dispatch_with_outcomes(source, UpstreamClosedError, None))
    await advance_time(0.1)
    source.publish()  # the replica is dead
    await advance_time(1.5)
    source.publish(make_upstream(1))
    assert await dispatching == ["S1", "S1"]


@pytest.mark.virtual_time
async def test_reports_no_replica_after_failed_replica_is_removed() -> None:
    source = FakePublisher(make_upstream(1))
    dispatching = asyncio.create_task(dispatch_with_outcomes(source, UpstreamClosedError, None))
    await advance_time(0.1)
    source.publish()
    with pytest.raises(NoReplicaError):
        await dispatching


@pytest.mark.virtual_time
async def test_waits_for_first_replica() -> None:
    source = FakePublisher()
    dispatching = asyncio.create_task(dispatch_with_outcomes(source, None))
    await advance_time(1.9)
    source.publish(make_upstream(7))
    assert await dispatching == ["S7"]


@pytest.mark.virtual_time
async def test_sees_replica_added_before_wait() -> None:
    """The replica enters the rotation between `pick_first` and `wait_for_upstream`.

    The proxy makes the second call in a later event loop iteration.
    """
    source = FakePublisher()
    dispatcher, started_at = make_dispatcher(source, size=0), now()
    assert dispatcher.pick_first(RetryState("key")) is None
    source.publish(make_upstream(7))
    upstream = await dispatcher.wait_for_upstream(RetryState("key"))
    assert (upstream.hostname, upstream.in_flight) == ("S7", 1)
    assert now() == started_at


@pytest.mark.virtual_time
async def test_fails_fast_when_no_replica_is_expected() -> None:
    source = FakePublisher()
    source.expects_upstream = False
    started_at = now()
    with expect_error(NoReplicaError, ErrorCode.NO_HEALTHY_REPLICA):
        await dispatch_with_outcomes(source)
    assert now() == started_at


@pytest.mark.virtual_time
async def test_queue_is_bounded() -> None:
    source = FakePublisher()
    queue = make_dispatcher(source, size=3)

    async def attempt(upstream: Upstream, fresh: bool) -> None:
        pass

    waiting = [
        asyncio.create_task(dispatch(queue, RetryState("key"), attempt, lambda _: True, stay_connected))
        for _ in range(5)
    ]
    await advance_time(0.1)
    source.publish(make_upstream(1))
    outcomes = await asyncio.gather(*waiting, return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [type(None)] * 3 + [NoReplicaError] * 2
    assert isinstance(outcomes[-1], NoReplicaError)
    assert outcomes[-1].code is ErrorCode.QUEUE_FULL
    assert_mentions(str(outcomes[-1]), "3")


@pytest.mark.virtual_time
async def test_disconnect_frees_queue_slot() -> None:
    source = FakePublisher()
    queue = make_dispatcher(source, size=1)

    async def attempt(upstream: Upstream, fresh: bool) -> None:
        pass

    async def leaves() -> None:
        await advance_time(0.5)
        raise ClientDisconnectedError

    with pytest.raises(ClientDisconnectedError):
        await dispatch(queue, RetryState("key"), attempt, lambda _: True, leaves)
    assert now() == 0.5
    waiting = asyncio.create_task(dispatch(queue, RetryState("key"), attempt, lambda _: True, stay_connected))
    await advance_time(0.1)
    source.publish(make_upstream(1))
    await waiting


@pytest.mark.virtual_time
async def test_reports_outcomes_to_upstream() -> None:
    one, refused = make_upstream(1), []
    one.on_refusal = lambda: refused.append(1)
    for error in (UpstreamRefusedError, UpstreamConnectTimeoutError, UpstreamTimeoutError, UpstreamError):
        with pytest.raises(UpstreamError):
            await dispatch_with_outcomes(FakePublisher(one), error, may_repeat=lambda error: False)
    assert (len(refused), one.consecutive_failures) == (1, 3)


@pytest.mark.virtual_time
async def test_malformed_response_does_not_count_toward_ejection() -> None:
    one = make_upstream(1)
    for _ in range(10):
        with pytest.raises(UpstreamProtocolError):
            await dispatch_with_outcomes(
                FakePublisher(one), UpstreamProtocolError, may_repeat=lambda error: False
            )
    assert one.consecutive_failures == 0
