"""The steps by which the stop of an instance differs in an `UnattendedRestart`."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.unattended_restart import UnattendedRestart
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.fleet.rules.timing import PoolTiming
from loadbalancer.util.waiting import wait_for_first

_POLL_SECONDS = 0.1

log = structlog.get_logger(__name__)


async def wait_for_long_requests(
    instance: Instance, restart: UnattendedRestart, timing: PoolTiming, forced: "asyncio.Future[None]"
) -> None:
    """Extend a drain that has used up `drain-timeout` to `response-timeout`, while a request is in flight.

    WebSockets and event streams may never end, so they extend nothing.
    """
    if instance.upstream is None or not instance.has_pending_requests:
        return
    instance.upstream.close_websockets()

    async def poll() -> None:
        while instance.has_pending_requests:  # noqa: ASYNC110  # The data path reports only the last request.
            await asyncio.sleep(_POLL_SECONDS)

    timeout = max(0.0, timing.response - timing.drain)
    has_finished = await wait_for_first(forced, restart.cut_short, work=poll(), timeout=timeout)
    if not has_finished and restart.cut_short.done():
        _log_cut(instance, restart, "its requests have used up drain-timeout")


@contextmanager
def kill_if_cut_short(
    instance: Instance, restart: UnattendedRestart, get_stop_timeout: Callable[[], float]
) -> Iterator[None]:
    """Within the block, give a worker only its usual stop timeout once an operation cuts its wait short."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + restart.stop_timeout
    timers: list[asyncio.TimerHandle] = []

    def kill(usual: float) -> None:
        if not instance.exited.done():
            instance.log_stop_timeout(usual)
            instance.request_kill()

    def start_timer(_: object) -> None:
        # The operation may be a deployment that raises the timeout, for the sake of this very job.
        usual = get_stop_timeout()
        if loop.time() + usual < deadline:
            _log_cut(instance, restart, f"it has {usual:g} s (stop-timeout) left to finish its job")
            timers.append(loop.call_later(usual, kill, usual))

    restart.cut_short.add_done_callback(start_timer)
    try:
        yield
    finally:
        restart.cut_short.remove_done_callback(start_timer)
        for timer in timers:
            timer.cancel()


def describe_kill(restart: UnattendedRestart) -> Reason | None:
    """Return why the instance was killed and what to do about it, or None if it has exited by itself."""
    if restart.killed_after is None:
        return None

    since = "its stop signal"
    advice = "set stop-timeout above its longest job"
    if restart.cut_short.done() and restart.killed_after < restart.stop_timeout:
        since = f"{restart.cut_short.result()} had cut its wait short"
    else:
        advice = f"make it exit on its stop signal, or {advice}"

    summary = f"it was still running {restart.killed_after:g} s after {since}, so its work may be lost"
    return Reason(summary, ReasonCode.MAX_MEMORY_RESTART).advise(advice)


def _log_cut(instance: Instance, restart: UnattendedRestart, consequence: str) -> None:
    log.warning(
        "memory restart stops waiting for work",
        code=LogCode.MEMORY_RESTART_CUT_SHORT,
        replica=instance.identity.hostname,
        reason=f"{restart.cut_short.result()} cannot wait, so {consequence}",
    )
