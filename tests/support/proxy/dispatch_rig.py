"""Runs the proxy's pick-and-retry loop without connections."""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from loadbalancer.errors import UpstreamError
from loadbalancer.proxy.core.outcomes import classify, record
from loadbalancer.proxy.dispatch.dispatcher import Dispatcher
from loadbalancer.proxy.dispatch.retry_state import RetryState
from loadbalancer.routing.upstream import Upstream
from loadbalancer.util.tasks import run_with_helpers


async def dispatch(
    router: Dispatcher,
    route: RetryState,
    attempt: Callable[[Upstream, bool], Awaitable[None]],
    may_repeat: Callable[[UpstreamError], bool],
    watch: Callable[[], Coroutine[Any, Any, None]],
) -> None:
    """Send a request to a replica, and retry after a failure if that is allowed.

    After a broken connection, the request is retried at most once, because the replica may have started to
    process it. After a refused connection, it may be retried more often.

    Args:
        router: The dispatcher that picks the replicas.
        route: The request's retry state, with no attempts yet.
        attempt: Sends the request to an upstream. The second argument is whether it needs a new connection.
        may_repeat: Returns whether the request may be retried after an error.
        watch: Runs while the request waits for a replica. It raises an error when the client disconnects,
            which removes the request from the queue.

    Raises:
        NoReplicaError: No replica became available in time.
        UpstreamError: The last attempt failed, and the request may not be retried.
    """

    async def wait(failure: UpstreamError | None) -> Upstream:
        return await run_with_helpers(router.wait_for_upstream(route, failure), watch())

    try:
        upstream = router.pick_first(route) or await wait(None)
        while True:
            route.start_attempt(upstream)
            try:
                return await attempt(upstream, route.needs_new_connection)
            except UpstreamError as error:
                record(upstream, classify(error, has_failed_before=route.has_failed_on_replica), float)
                if not router.should_retry(route, upstream, error, may_repeat(error)):
                    raise
                failure = error
            finally:
                upstream.release()
            upstream = router.pick(route) or await wait(failure)
    finally:
        route.release_reserved()


async def stay_connected() -> None:
    """Stand in for a client that never disconnects."""


def count_withdrawals(withdraw: Callable[[], bool]) -> int:
    """Spend a budget, and return how much it held."""
    return next(count for count in range(100_000) if not withdraw())
