"""The state of one attempt: its upstream, its hedge, and what its outcome says about the replica."""

import asyncio
from typing import Final

from loadbalancer.errors import UpstreamOvertakenError
from loadbalancer.proxy.core.hedge import Hedge
from loadbalancer.proxy.core.outcomes import FAILED_LATE, LOST_ON_PROBATION, SERVED
from loadbalancer.proxy.core.overtaken_request import watch_overtaken
from loadbalancer.proxy.core.session import DownstreamSession
from loadbalancer.proxy.dispatch.retry_state import RetryState
from loadbalancer.proxy.middleware.headers import replace_configured_headers
from loadbalancer.proxy.services.request_recorder import RequestStats
from loadbalancer.proxy.services.route_table import ProxiedService
from loadbalancer.proxy.upstream.channel import UpstreamChannel
from loadbalancer.routing.upstream import Upstream
from loadbalancer.telemetry.request_record import RequestTimeline, UpstreamAttempt

SENT_AT_RESOLUTION_SECONDS: Final = 0.05
"""The precision of `Work.served_sent_at`. On a busy replica, most requests then need not update it."""


class Attempt:
    """A request on one upstream. `end` must follow `start`."""

    def __init__(
        self,
        session: DownstreamSession,
        service: ProxiedService,
        retry_state: RetryState,
        upstream: Upstream,
        stats: RequestStats,
    ) -> None:
        self.session = session
        self.service = service
        self.retry_state = retry_state
        self.upstream = upstream
        self.stats = stats
        self._work = upstream.work
        self._held = self._work.held
        self._clock = service.accounting.clock
        self.started_at: float = self._clock()
        self.has_failed_late = False
        """Whether the replica has responded with an error after a long wait."""

        self._route_table = session.context.route_table
        self._hedge: Hedge | None = None
        self._has_hedge_token = False
        self._hedge_timer: asyncio.TimerHandle | None = None

    @property
    def seconds(self) -> float:
        return self._clock() - self.started_at

    def start(self) -> None:
        """Count the request as in flight on the upstream, and schedule its hedge."""
        session = self.session
        session.retry_state = self.retry_state
        self.retry_state.start_attempt(self.upstream)
        if session.skew_retry is not None:
            session.skew_retry.record_attempt(self.upstream)
            session.dispatcher.metrics.counters.retries["skew"] += 1
            return

        self.stats.replica = self.upstream.hostname
        session.waiting_attempt = self
        if session.limits.hedge_after:
            loop = asyncio.get_running_loop()
            self._hedge_timer = loop.call_later(session.limits.hedge_after, self.start_hedge)

    def send_request(self, channel: UpstreamChannel) -> None:
        original = self._apply_configured_headers(self.upstream)
        try:
            self.session.send_upstream(channel, self.upstream)
        finally:
            self.session.request.outgoing = original

    def _apply_configured_headers(self, upstream: Upstream) -> bytes:
        """Give the request the configured headers of `upstream`, and no others. Return the head to restore,
        because the next attempt may go to a server of yet another version.
        """
        request, context = self.session.request, self.stats.middleware_context
        original = request.outgoing
        own = upstream.request_headers
        if own is not None and (own if context is None else own != context.configured_headers):
            request.outgoing = replace_configured_headers(request, context, own)
        return original

    def end(self) -> None:
        self.cancel_hedge()

        # A channel that is still open has an unfinished response, so no other request can use it.
        if self.session.channel is not None:
            self.session.abort_channel()

        # Compiled, this is faster than `pop`.
        held = self._held
        if self.session in held:
            del held[self.session]
        if self.upstream.background and self.session in self._work.background:
            self.upstream.remove_background(self.session)
        self.upstream.release()

    # The hedge

    @property
    def has_hedge(self) -> bool:
        """Whether a copy of the request is under way on another replica."""
        return self._hedge is not None and self._hedge.channel is not None

    def start_hedge(self) -> None:
        """Send the request to a second replica too, if it is a read and the budget allows that."""
        session = self.session
        if not session.request.is_plain_read or session.has_moved or session.pinned_upstream is not None:
            return

        # New settings may have withdrawn the client's access.
        if session.context.route_table is not self._route_table:
            return

        other = session.dispatcher.pick_hedge(self.retry_state, self.upstream)
        if other is None:
            return

        self.ensure_timeline()
        if self.stats.timeline is not None:
            self.stats.timeline.hedge_replica = other.hostname

        session.has_moved = True
        self._has_hedge_token = not self.upstream.is_on_probation
        self._hedge = Hedge(session, self.service, other)
        self._hedge.send(self._write_hedge)

    def _write_hedge(self, hedge: Hedge, channel: UpstreamChannel) -> None:
        original = self._apply_configured_headers(hedge.upstream)
        try:
            channel.send_request(hedge, self.session.request, b"", [])
        finally:
            self.session.request.outgoing = original

    def cancel_hedge(self) -> None:
        """Cancel the hedge, and allow no later one."""
        self.session.waiting_attempt = None
        if self._hedge_timer is not None:
            self._hedge_timer.cancel()
        if self._hedge is not None:
            self._hedge.cancel()
            self._hedge = None

    def detach_hedge(self) -> Hedge | None:
        """Return the hedge that is under way, if any, so that it outlives this attempt."""
        if not self.has_hedge:
            return None

        self.retry_state.tried = {*self.retry_state.tried, self.upstream}
        hedge, self._hedge = self._hedge, None
        return hedge

    def take_over(self, hedge: Hedge) -> None:
        """Continue the hedge of the previous attempt, instead of sending the request."""
        self.started_at = hedge.started_at
        if self.stats.timeline is not None:
            self.stats.timeline.attempts[-1].started_at = hedge.started_at
        hedge.hand_over()

    # Evidence about the replica

    def record_response(self, status: int) -> None:
        seconds = self.seconds
        outcome = self.session.record_result(self.upstream, status, seconds)
        self.has_failed_late = outcome is FAILED_LATE

        if outcome is not SERVED:
            return

        sent_at = self._held.get(self.session)
        if sent_at is not None and sent_at >= self._work.served_sent_at + SENT_AT_RESOLUTION_SECONDS:
            self._work.record_served(sent_at, seconds)

    def record_abandoned(self) -> None:
        """Record that the client has left."""
        session = self.session

        # It must be the replica's turn to respond. A skew retry says nothing about its health.
        if session.is_waiting_on_upstream and not session.is_responding and session.skew_retry is None:
            session.record_result(self.upstream, None, self.seconds)
            self.record_hedge_cancelled()

    def record_hedge_cancelled(self) -> None:
        """Record that the request ends while its hedge, if any, has no response either."""
        if self._hedge is not None and self.has_hedge:
            self.session.record_result(self._hedge.upstream, None)

    def record_overtaken(self, error: UpstreamOvertakenError) -> None:
        """Record that the hedge has responded first."""
        session, upstream = self.session, self.upstream
        session.mark_abandoned()
        if self._has_hedge_token:
            session.dispatcher.hedge_budget.refund()

        has_affinity = session.dispatcher.has_affinity(self.retry_state)

        # A single loss raises no suspicion, so that request is simply cancelled. The losses of one key leave
        # no penalty by which to count them.
        if upstream.is_on_probation or upstream.penalty is not None or has_affinity:
            watch_overtaken(session, upstream)

        if session.record_result(upstream, error) is LOST_ON_PROBATION and not has_affinity:
            upstream.work.stall.record_stateless_rescue()

    def ensure_timeline(self) -> None:
        ensure_timeline(self.service, self.retry_state, self.stats, self.upstream, self.started_at)


def ensure_timeline(
    service: ProxiedService,
    retry_state: RetryState,
    stats: RequestStats,
    upstream: Upstream | None = None,
    started_at: float = 0.0,
) -> None:
    """Create `stats.timeline`, the record of the request's waits and attempts, if the service records
    requests and the timeline does not exist yet.

    If `upstream` is given, the timeline begins with an attempt on that upstream at `started_at`. The timeline
    is created lazily, because the access log does not need one for a request that reuses an idle connection
    and receives its response in one read.
    """
    if stats.timeline is None and service.accounting.recorder is not None:
        attempts = (
            []
            if upstream is None
            else [UpstreamAttempt(upstream.hostname, upstream.host, upstream.port, started_at)]
        )
        retry_state.timeline = stats.timeline = RequestTimeline(service.accounting.clock, attempts)
