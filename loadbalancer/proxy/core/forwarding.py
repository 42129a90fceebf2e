"""The steps of an attempt: send the request to an upstream, then relay the response or prepare a retry.

A skew retry (see `dispatch.skew`) is an attempt too. The request has then already been counted for the
upstream that responded with 404, so a skew retry affects neither health checks nor rollout statistics. It
does not change the client's sticky session either.
"""

from typing import Any

from loadbalancer.errors import (
    ResourcesExhaustedError,
    UpstreamDeclinedError,
    UpstreamError,
    UpstreamOvertakenError,
    UpstreamRefusedError,
    UpstreamRemovedError,
    UpstreamTimeoutError,
    UpstreamUnprocessedError,
)
from loadbalancer.proxy.core.abandoned_upload import finish_abandoned_upload
from loadbalancer.proxy.core.attempt import Attempt
from loadbalancer.proxy.core.hedge import Hedge
from loadbalancer.proxy.core.responses import hold_response, send_chunk, stream_response
from loadbalancer.proxy.core.session import CONNECTING, ClientDisconnectedError, DownstreamSession
from loadbalancer.proxy.core.uploads import is_buffering_enabled, wants_rest_of_body
from loadbalancer.proxy.dispatch.retry import can_retry
from loadbalancer.proxy.dispatch.retry_state import HeldResponse, RetryState
from loadbalancer.proxy.dispatch.skew import SkewRetry, is_skew_protected
from loadbalancer.proxy.dispatch.sticky import StickyHeader
from loadbalancer.proxy.message.grpc import GrpcCall
from loadbalancer.proxy.message.raw_head import get_header_values
from loadbalancer.proxy.message.response import ResponseChunk, ResponseHead
from loadbalancer.proxy.services.request_recorder import RequestStats
from loadbalancer.proxy.services.router import ProxiedService
from loadbalancer.proxy.transport.spool import RESPONSE_READ_BYTES
from loadbalancer.proxy.upstream.channel import HandlerSteps, UpstreamChannel
from loadbalancer.proxy.upstream.connector import UpstreamConnector
from loadbalancer.proxy.upstream.http1_pool import Http1Pool
from loadbalancer.proxy.upstream.http2_pool import Http2Pool
from loadbalancer.routing.upstream import Upstream


def try_upstream(
    session: DownstreamSession,
    service: ProxiedService,
    retry_state: RetryState,
    upstream: Upstream,
    stats: RequestStats,
    hedge: Hedge | None = None,
) -> HandlerSteps[Upstream | None]:
    """Make one attempt: send the request to an upstream, or take over its `hedge`, and relay the response.

    Returns:
        The upstream for the next attempt. None if the request has finished, or no upstream is available now.

    Raises:
        UpstreamError: The attempt failed and cannot be retried.
    """
    attempt = Attempt(session, service, retry_state, upstream, stats)
    attempt.start()
    next_upstream: Upstream | None = None

    try:
        channel = _send_at_once(attempt, hedge) or (yield from _connect_and_send(attempt))

        # The channel resumes the handler with each chunk that it reads from the replica.
        chunk: ResponseChunk = (yield) if hedge is None or hedge.response is None else hedge.response
        while (head := session.process_heads(chunk)) is None:
            chunk = yield  # The final head is still to come, so the channel resumes this again.

        # Most responses are good and arrive in one piece. They need no further generator.
        if not _relay_at_once(attempt, channel, head, chunk):
            next_upstream = yield from _relay_or_hold(attempt, channel, head, chunk)
        if stats.is_finished:
            return None
        hedge = attempt.detach_hedge()
    except (UpstreamError, ResourcesExhaustedError) as error:
        if not _handle_failure(attempt, error):
            # The client is better off with a held response than with the proxy's own error.
            if retry_state.held_response is None or session.is_responding:
                raise
            return None
        hedge = attempt.detach_hedge()
    except ClientDisconnectedError:
        attempt.record_abandoned()
        finish_abandoned_upload(session, upstream)
        raise
    finally:
        attempt.end()

    # This attempt has not produced the response, so another one follows.
    if hedge is not None:
        return (yield from try_upstream(session, service, retry_state, hedge.upstream, stats, hedge))
    return _prepare_retry(attempt, next_upstream)


def pick_other_version(session: DownstreamSession) -> Upstream | None:
    """Return the upstream for the next skew retry, or None if there is none."""
    skew = session.skew_retry
    return None if skew is None else skew.pick(session.dispatcher.source.snapshot)


def send_held_response(session: DownstreamSession, held: HeldResponse, stats: RequestStats) -> None:
    """Finish a request with the response of an earlier attempt."""
    stats.replica = held.upstream.hostname
    stats.status = held.status
    session.is_streaming = False
    send_chunk(session, None, held.chunk, stats)
    stats.is_finished = True


def acquire_channel(
    session: DownstreamSession,
    pool: UpstreamConnector[Any, Any],
    stats: RequestStats,
    upstream: Upstream | None,
) -> HandlerSteps[UpstreamChannel]:
    """Wait for a connection or HTTP/2 stream from the pool, and return it. `upstream` is None for the admin
    application.
    """
    session.stage = CONNECTING
    started_at = session.context.now

    # There are three ways to get a channel, and the cheapest is tried first: a connection that opens at once,
    # one that reports to a callback, and `acquire`, which needs a task. Only the last can wait for a file
    # descriptor or for an HTTP/2 stream.
    outcome: Any = pool.connect_immediately() if isinstance(pool, Http1Pool) else None
    if outcome is None and isinstance(pool, Http1Pool) and pool.may_connect():
        connecting = pool.start_connect(session.resume)
        try:
            session.set_deadline()
            session.apply_backpressure()
            outcome = yield  # The pool resumes this with the connection or an error.
        finally:
            connecting.cancel()
        if isinstance(outcome, BaseException):
            pool.check_connect_error(outcome)
    is_connected = isinstance(outcome, UpstreamChannel)
    channel: UpstreamChannel = outcome if is_connected else (yield from session.run_in_task(pool.acquire))

    # Asking the kernel about the client is worth its cost only after a wait.
    has_waited = not is_connected or session.context.now != started_at
    if has_waited and session.is_disconnected:
        channel.release()
        raise ClientDisconnectedError

    if channel.is_closing:
        channel.abort()
        raise UpstreamUnprocessedError(f"{pool.name} closed the connection before the request was sent")

    if stats.timeline is not None:
        stats.timeline.record_connection()

    # The requests of an unresponsive replica have been moved, but this one was not among them yet.
    if upstream is not None and upstream.silent:
        channel.release()
        raise UpstreamRemovedError(f"{upstream.hostname} was removed from rotation")
    return channel


def _send_at_once(attempt: Attempt, hedge: Hedge | None) -> UpstreamChannel | None:
    """Return the channel that now carries the request, or None if the request has to wait for one."""
    if hedge is not None:
        attempt.take_over(hedge)
        return attempt.session.channel

    channel = _take_open_channel(attempt, _get_pool(attempt))
    if channel is not None:
        attempt.send_request(channel)
    return channel


def _connect_and_send(attempt: Attempt) -> HandlerSteps[UpstreamChannel]:
    session, upstream = attempt.session, attempt.upstream
    attempt.ensure_timeline()

    channel = yield from acquire_channel(session, _get_pool(attempt), attempt.stats, upstream)
    if is_buffering_enabled(session, upstream):
        channel.limit_reads(RESPONSE_READ_BYTES)  # The first read of a response may go to a spool.

    attempt.send_request(channel)
    return channel


def _get_pool(attempt: Attempt) -> Http1Pool | Http2Pool:
    """Return the connection pool of the upstream, and record whether the request is a gRPC call there."""
    session, upstream = attempt.session, attempt.upstream
    http1_pool = session.context.pools.get(upstream)
    if http1_pool is not None:
        session.grpc_call = None
        return http1_pool
    session.grpc_call = GrpcCall.from_request(session.request) if upstream.http2 else None
    return session.context.get_pool(attempt.service, upstream)


def _take_open_channel(attempt: Attempt, pool: Http1Pool | Http2Pool) -> UpstreamChannel | None:
    """Return a connection or stream that the request can use without waiting, or None if there is none."""
    session = attempt.session

    # An upstream may close an idle connection just as the request is sent. A request that would not be sent
    # again tells the pool so, and gets a connection for which that is unlikely.
    if session.skew_retry is not None:
        return pool.take_idle(True)
    if (
        session.pinned_upstream is not None
        and (pinned := session.take_pinned_connection(attempt.upstream)) is not None
    ):
        return pinned

    # A request that one replica has accepted has one attempt left. An idle connection could waste it, if its
    # replica has just closed it or has died.
    if attempt.retry_state.needs_new_connection or attempt.retry_state.accepted_by:
        return None
    return pool.take_idle(not session.is_retryable)


def _relay_at_once(
    attempt: Attempt, channel: UpstreamChannel, head: ResponseHead, chunk: ResponseChunk
) -> bool:
    """Finish the request if `chunk` is a whole response that no other replica could improve on. Return
    whether it was.
    """
    session, status = attempt.session, head.info.status
    if chunk.trailers is None or status == 101 or wants_rest_of_body(session, channel, head):
        return False
    if status >= 500 or chunk.is_declined or session.skew_retry is not None or _may_be_skew(session, head):
        return False

    _accept_head(attempt, head, chunk)
    attempt.stats.record_response(status)
    send_chunk(session, channel, chunk, attempt.stats)
    attempt.stats.is_finished = True
    return True


def _accept_head(attempt: Attempt, head: ResponseHead, chunk: ResponseChunk) -> None:
    """Count a response for its replica, and add the load balancer's own headers."""
    attempt.record_response(head.info.status, chunk.health_status)

    session = attempt.session
    if session.dispatcher.adds_response_headers:
        head.outgoing = session.dispatcher.add_response_headers(
            attempt.retry_state,
            attempt.upstream,
            session.request.identity.scheme,
            head.outgoing,
            has_failed_late=attempt.has_failed_late,
            has_succeeded=attempt.has_succeeded,
        )


def _may_be_skew(session: DownstreamSession, head: ResponseHead) -> bool:
    """Return whether a response is a 404 for something that another serving version may have."""
    return (
        head.info.status == 404
        and bool(session.dispatcher.source.snapshot.fallbacks)
        and is_skew_protected(session.request)
    )


def _relay_or_hold(
    attempt: Attempt, channel: UpstreamChannel, head: ResponseHead, chunk: ResponseChunk
) -> HandlerSteps[Upstream | None]:
    """Relay a response as it arrives, unless another replica may have a better one. Return that replica if it
    has been picked already.
    """
    session, retry_state, stats = attempt.session, attempt.retry_state, attempt.stats
    upstream, status = attempt.upstream, head.info.status
    attempt.ensure_timeline()

    if session.skew_retry is not None:
        yield from _finish_skew_retry(attempt, session.skew_retry, channel, head, chunk)
        return None

    _accept_head(attempt, head, chunk)

    # If a replica declines an idempotent request, its response is relayed only if no other replica can take
    # the request at once.
    if chunk.is_declined and (other := _pick_after_decline(attempt)) is not None:
        return other

    awaits_hedge = status >= 500 and attempt.has_hedge
    if not awaits_hedge:
        attempt.cancel_hedge()

    is_skew = _may_be_skew(session, head)
    should_hold = awaits_hedge or is_skew or _should_retry_status(attempt, head)
    if should_hold and (yield from hold_response(session, channel, head, chunk)) is not None:
        retry_state.held_response = held = HeldResponse(upstream, status, chunk)
        if is_skew:
            stats.record_response(status)
            session.skew_retry = SkewRetry(upstream)
            return None

        retry_state.record_accepted(upstream)
        retry_state.tried = {*retry_state.tried, upstream}
        return _continue_after_error(
            attempt, held, None if awaits_hedge else session.dispatcher.pick(retry_state)
        )

    attempt.cancel_hedge()
    stats.record_response(status)
    if status == 101:
        stats.upgraded_at = attempt.service.accounting.clock()

    yield from stream_response(session, channel, head, chunk, stats, attempt)
    stats.is_finished = True
    return None


def _continue_after_error(attempt: Attempt, held: HeldResponse, other: Upstream | None) -> Upstream | None:
    """Return the upstream for `--retry-on`. If neither it nor a hedge can do better, send the held error."""
    session, stats = attempt.session, attempt.stats
    if stats.timeline is not None:
        stats.timeline.record_response(held.status)

    if other is not None:
        session.dispatcher.metrics.counters.retries["status"] += 1
    elif not attempt.has_hedge:
        send_held_response(session, held, stats)
    return other


def _finish_skew_retry(
    attempt: Attempt, skew: SkewRetry, channel: UpstreamChannel, head: ResponseHead, chunk: ResponseChunk
) -> HandlerSteps[None]:
    """Relay the response of another version if it is better than the 404, and otherwise discard it."""
    session, upstream, stats = attempt.session, attempt.upstream, attempt.stats
    status = head.info.status
    skew.record_response(upstream)
    if status >= 500:
        attempt.retry_state.record_accepted(upstream)
    if status == 404 or status == 101 or status >= 500:
        if stats.timeline is not None:
            stats.timeline.record_response(status)
        if status != 101:
            yield from hold_response(session, channel, head, chunk)  # This keeps the connection usable.
        return

    # A session ID in this response is valid only on this replica, so it needs the replica's marker.
    dispatcher = session.dispatcher
    if isinstance(dispatcher.sticky, StickyHeader):
        head.outgoing = dispatcher.sticky.add_marker(head.outgoing, upstream)
    head.outgoing = dispatcher.add_https_headers(session.request.identity.scheme, head.outgoing)
    stats.replica = upstream.hostname
    stats.record_response(status)
    yield from stream_response(session, channel, head, chunk, stats, attempt)
    stats.is_finished = True


def _handle_failure(attempt: Attempt, error: Exception) -> bool:
    """Record a failed attempt, and return whether another one follows. None does once the client has received
    a part of the response.
    """
    # The load balancer's own shortage would be the same for any other replica.
    if not isinstance(error, UpstreamError):
        return False

    session, upstream = attempt.session, attempt.upstream
    attempt.record_failure(error)

    if session.skew_retry is not None:
        # A refusal says nothing about the version, so another of its replicas may still be asked.
        if not isinstance(error, UpstreamRefusedError):
            session.skew_retry.record_response(upstream)
            attempt.retry_state.record_accepted(upstream)
        return not session.is_responding

    if isinstance(error, UpstreamOvertakenError):
        return True

    # A hedge that is under way takes the place of a retry.
    is_wanted = _is_safe_to_retry(session, error) and not attempt.has_hedge
    if not session.dispatcher.should_retry(attempt.retry_state, upstream, error, is_wanted):
        return attempt.has_hedge and not isinstance(error, UpstreamTimeoutError)

    attempt.retry_state.last_error = error
    return True


def _is_safe_to_retry(session: DownstreamSession, error: UpstreamError) -> bool:
    if session.is_responding:
        return False

    is_replayable = session.body is None or session.body.is_replayable
    return can_retry(
        error,
        idempotent=session.is_idempotent,
        is_body_replayable=is_replayable,
        may_run_late=session.may_run_late,
    )


def _prepare_retry(attempt: Attempt, picked: Upstream | None) -> Upstream | None:
    """Rewind the request, and return the upstream for its next attempt, unless one has been `picked`."""
    session = attempt.session
    if session.skew_retry is not None:
        return pick_other_version(session) if attempt.retry_state.may_try_another_replica else None

    if session.body is not None:
        session.body.rewind()
    return picked or session.dispatcher.pick(attempt.retry_state)


def _should_retry_status(attempt: Attempt, head: ResponseHead) -> bool:
    """Return whether `--retry-on` sends the request to another replica after this response."""
    session, retry_state = attempt.session, attempt.retry_state
    if head.info.status not in session.limits.retry_on or retry_state.held_response is not None:
        return False
    if not session.is_retryable or session.request.is_websocket or session.request.info.has_connection_auth:
        return False

    # With this header, the application asks for a pause, which an immediate retry would deny it.
    if get_header_values(head.outgoing, b"retry-after"):
        return False

    return session.dispatcher.should_retry_status(retry_state, attempt.upstream)


def _pick_after_decline(attempt: Attempt) -> Upstream | None:
    """Return another upstream to try after a replica has responded that it is unavailable.

    Return None if the request may not be retried or no other upstream is available right now.
    """
    session, retry_state = attempt.session, attempt.retry_state
    if not session.is_idempotent or (session.body is not None and not session.body.is_replayable):
        return None

    error = UpstreamDeclinedError("the replica is unavailable")
    if retry_state.timeline is not None:
        retry_state.timeline.record_failure(error)

    if not session.dispatcher.should_retry(retry_state, attempt.upstream, error, is_retryable=True):
        return None
    return session.dispatcher.pick(retry_state)
