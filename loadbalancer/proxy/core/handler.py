"""The request lifecycle: route the request, pick an upstream, forward the request, then relay the response or
retry.

`handle_request` is a generator that socket callbacks resume, so it needs no task. It suspends at `yield`, and
in `DownstreamSession.run_in_task` when it has to await something. The request body bypasses the generator:
`DownstreamSession.on_request_body` forwards it directly to the upstream.
"""

from dataclasses import replace
from functools import partial
from typing import Any, Final

import structlog

from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import (
    BadRequestError,
    LoadBalancerError,
    MaintenanceError,
    NoReplicaError,
    NoRouteError,
    ResourcesExhaustedError,
    UpstreamDeclinedError,
    UpstreamError,
    UpstreamRefusedError,
    UpstreamRemovedError,
    UpstreamUnprocessedError,
)
from loadbalancer.local_response import LocalResponse, response_for_error
from loadbalancer.log_codes import LogCode
from loadbalancer.net.hostnames import parse_host_header
from loadbalancer.proxy.core.session import (
    BUFFERING,
    CONNECTING,
    QUEUED,
    RESPONDING,
    ClientDisconnectedError,
    DownstreamSession,
)
from loadbalancer.proxy.core.static_handler import serve_not_found, serve_static, wait_for_static_files
from loadbalancer.proxy.core.tunnel import run_tunnel
from loadbalancer.proxy.dispatch.retry import can_retry
from loadbalancer.proxy.dispatch.retry_state import RetryState
from loadbalancer.proxy.dispatch.skew import (
    MAX_FALLBACK_ATTEMPTS,
    MAX_HELD_BYTES,
    is_skew_protected,
    pick_fallback,
)
from loadbalancer.proxy.dispatch.sticky import StickyHeader
from loadbalancer.proxy.message.error_pages import negotiate_error_response
from loadbalancer.proxy.message.grpc import GrpcCall, make_grpc_trailers, to_grpc_response
from loadbalancer.proxy.message.private_paths import PrivatePathError
from loadbalancer.proxy.message.request import ProxyRequest
from loadbalancer.proxy.message.request_body import MAX_REPLAY_BYTES, RequestBody
from loadbalancer.proxy.message.response import ResponseChunk, ResponseHead
from loadbalancer.proxy.middleware.chain import MiddlewareChain
from loadbalancer.proxy.services.request_recorder import RequestStats
from loadbalancer.proxy.services.route_table import ProxiedService, RouteTable
from loadbalancer.proxy.upstream.channel import HandlerSteps, UpstreamChannel
from loadbalancer.proxy.upstream.connector import UpstreamConnector
from loadbalancer.routing.upstream import Upstream
from loadbalancer.telemetry.counters import MAINTENANCE
from loadbalancer.telemetry.request_record import RequestTimeline, UpstreamAttempt

MAX_BUFFERED_RESPONSE_BYTES: Final = 64 * 1024
"""The largest response body that the proxy briefly holds back in order to send it in one piece."""

log = structlog.get_logger("loadbalancer.proxy")


def handle_request(session: DownstreamSession, request: ProxyRequest) -> HandlerSteps[None]:
    """Handle one request by proxying it to a replica or by responding locally.

    Args:
        session: The downstream session, which must have no other request in flight.
        request: The request, with the part of its body received so far.

    Raises:
        ClientDisconnectedError: The client has disconnected.
    """
    session.start_request(request)
    if request.is_admin:
        yield from _handle_admin_request(session, request)
        return
    context = session.context
    route_table = context.route_table
    service = route_table.only_service or route_table.find(request.info.host, request.target)
    accounting = context.accounting if service is None else service.accounting
    stats = RequestStats(accounting.clock())
    accounting.requests.in_flight += 1
    context.batch.in_flight += 1
    try:
        if service is None:
            route_table.check_path(request.info.host, request.target)
            unmatched = context.counters.record_unmatched(
                parse_host_header(request.info.host), request.target
            )
            raise NoRouteError(f"no service has a route for '{unmatched.host}{unmatched.path}'")
        if request.identity.via and route_table.only_service is None:
            route_table.check_script_name(service, request)
        chain = service.middleware
        if chain is not None and not (yield from _run_request_middleware(session, service, chain, stats)):
            return
        has_tried_static = service.static.is_active
        if (
            has_tried_static
            and service.private_paths is not None
            and service.private_paths.covers(request.target)
        ):
            yield from serve_not_found(session, service, stats)
            return
        retry_state = service.prepare_request(request)
        if request.local_response is not None:
            _send_local_response(session, stats, request.local_response)
            return
        if has_tried_static:
            if service.static.is_loading or context.route_table is not route_table:
                if (yield from _serve_static_after_wait(session, service, route_table, chain, stats)):
                    return
            elif (yield from serve_static(session, service, stats)):
                return
        session.limits, session.dispatcher, retry_state.preferred = (
            service.limits,
            service.dispatcher,
            session.pinned_upstream,
        )
        if accounting.recorder is not None and accounting.recorder.spans is not None:
            _ensure_timeline(service, retry_state, stats)
        body = request.body
        if body is not None and (body.trailers is None or request.chunked):
            yield from _buffer_request_body(session, request, body)
        upstream = service.dispatcher.pick_first(retry_state)
        while not stats.is_finished:
            if upstream is None:
                _ensure_timeline(service, retry_state, stats)
                try:
                    upstream = yield from _wait_for_upstream(session, retry_state)
                except NoReplicaError:
                    if has_tried_static or not service.static.is_active:
                        raise
                if not has_tried_static and service.static.is_active:
                    # At startup, requests are queued before the service's static files are known.
                    has_tried_static, upstream = True, None
                    retry_state.release_reserved()
                    if (yield from _serve_static_after_wait(session, service, route_table, chain, stats)):
                        return
                if upstream is None:
                    continue
            if context.route_table is not route_table:
                # Access rules may have been added while the request waited. At startup, too, the rules that
                # were set with `apply` arrive late.
                route_table = context.route_table
                if (rejection := route_table.recheck(service, request)) is not None:
                    retry_state.release_reserved()
                    raise rejection
                current_chain = (route_table.get(service.name) or service).middleware
                if current_chain is not None and current_chain is not chain:
                    chain, upstream = current_chain, None
                    retry_state.release_reserved()
                    if not (yield from _run_request_middleware(session, service, chain, stats)):
                        return
                    continue
            upstream = yield from _try_upstream(session, service, retry_state, upstream, stats)
    except ClientDisconnectedError:
        session.stop_buffering()
        raise
    except MaintenanceError as maintenance:
        accounting.metrics.counters.rejections[MAINTENANCE] += 1
        stats.is_maintenance = True
        _send_rejection(session, stats, response_for_error(maintenance))
    except Exception as error:
        _handle_error(session, stats, error)
    finally:
        context.batch.in_flight -= 1
        if stats.middleware_context is not None:
            stats.middleware_context.encode = (
                None  # Encoders are limited, and a traceback may keep `stats` alive.
            )
        accounting.finish_request(request, stats)


def _serve_static_after_wait(
    session: DownstreamSession,
    service: ProxiedService,
    route_table: RouteTable,
    chain: MiddlewareChain | None,
    stats: RequestStats,
) -> HandlerSteps[bool]:
    """Like `serve_static`, but first wait for files that are loading, and apply the access controls that have
    been added since the request passed `route_table` and `chain`.
    """
    yield from wait_for_static_files(session, service)
    while session.context.route_table is not route_table:
        route_table = session.context.route_table
        if (rejection := route_table.recheck(service, session.request)) is not None:
            raise rejection
        current = route_table.get(service.name) or service
        service = replace(service, private_paths=current.private_paths)
        if current.middleware is not None and current.middleware is not chain:
            chain = current.middleware
            if not (yield from _run_request_middleware(session, service, chain, stats)):
                return True
    return (yield from serve_static(session, service, stats))


def _run_request_middleware(
    session: DownstreamSession, service: ProxiedService, chain: MiddlewareChain, stats: RequestStats
) -> HandlerSteps[bool]:
    """Run the service's request middleware, and return whether the request may proceed.

    If a middleware rejects the request, its response is sent to the client.
    """
    session.stage = CONNECTING
    if stats.middleware_context is not None:
        stats.middleware_context.restore_headers()
    middleware_context = stats.middleware_context = chain.make_context(
        session.request, session.context.auth_client
    )
    for middleware in chain.request_middleware:
        result = middleware.on_request(middleware_context)
        try:
            rejection = (yield from session.run_in_task(result)) if callable(result) else result
        except ClientDisconnectedError:
            if middleware.record_abandoned(middleware_context):
                service.accounting.metrics.counters.rejections[middleware.name] += 1
            raise
        if rejection is not None:
            service.accounting.metrics.counters.rejections[middleware.name] += 1
            session.grpc_call = GrpcCall.from_request(session.request)
            _send_rejection(session, stats, rejection)
            return False
    return True


def _try_upstream(
    session: DownstreamSession,
    service: ProxiedService,
    retry_state: RetryState,
    upstream: Upstream,
    stats: RequestStats,
) -> HandlerSteps[Upstream | None]:
    """Make one attempt: send the request to an upstream and relay its response.

    Returns:
        The upstream for the next attempt, or None if the request has finished or no upstream is available
        now.

    Raises:
        UpstreamError: The attempt failed and cannot be retried.
    """
    context, request, dispatcher, clock = (
        session.context,
        session.request,
        service.dispatcher,
        service.accounting.clock,
    )
    retry_state.start_attempt(upstream)
    stats.replica, started_at, next_upstream = upstream.hostname, clock(), None
    not_found: ResponseChunk | None = None
    try:
        session.grpc_call = GrpcCall.from_request(request) if upstream.http2 else None
        pool = context.pools.get(upstream) or context.get_pool(service, upstream)
        channel = None if session.pinned_upstream is None else session.take_pinned_connection(upstream)
        if channel is None and not retry_state.needs_new_connection:
            channel = pool.take_idle(
                not (request.is_idempotent if request.body is None else session.is_retryable)
            )
        if channel is None:
            _ensure_timeline(service, retry_state, stats, upstream, started_at)
            channel = yield from _acquire_channel(session, pool, stats, upstream)
        session.send_upstream(channel, upstream)
        chunk: ResponseChunk = yield
        while (head := session.process_heads(chunk)) is None:
            chunk = yield
        if chunk.health_status:
            upstream.record_answer(chunk.health_status, clock() - started_at)
        is_complete = chunk.trailers is not None and head.info.status != 101
        if chunk.is_declined or not is_complete:
            _ensure_timeline(service, retry_state, stats, upstream, started_at)
        if (
            not chunk.is_declined
            or (next_upstream := _pick_after_decline(session, retry_state, upstream)) is None
        ):
            if dispatcher.adds_response_headers:
                head.outgoing = dispatcher.add_response_headers(
                    retry_state, upstream, request.identity.scheme, head.outgoing
                )
            status = head.info.status
            if status == 404 and dispatcher.source.snapshot.fallbacks and is_skew_protected(request):
                _ensure_timeline(service, retry_state, stats, upstream, started_at)
                not_found = yield from _hold_response(session, channel, head, chunk)
            stats.record_response(status)
            if not_found is None:
                if is_complete:
                    _send_chunk(session, channel, chunk, stats)
                else:
                    yield from _stream_response(session, channel, head, chunk, stats)
                stats.is_finished = True
                return None
    except UpstreamError as error:
        _ensure_timeline(service, retry_state, stats, upstream, started_at)
        is_replayable = request.body is None or request.body.is_replayable
        is_retryable = can_retry(error, idempotent=request.is_idempotent, is_body_replayable=is_replayable)
        if not dispatcher.should_retry(
            retry_state, upstream, error, is_retryable and not session.is_responding
        ):
            raise
        retry_state.last_error = error
    except ClientDisconnectedError:
        _ensure_timeline(service, retry_state, stats, upstream, started_at)
        session.mark_abandoned()
        raise
    finally:
        if session.channel is not None:
            session.abort_channel()
        upstream.work.held.pop(session, None)
        upstream.release()
    if not_found is not None:
        yield from _try_other_versions(session, service, retry_state, upstream, not_found, stats)
        return None
    if request.body is not None:
        request.body.rewind()
    return next_upstream or dispatcher.pick(retry_state)


def _hold_response(
    session: DownstreamSession, channel: UpstreamChannel, head: ResponseHead, chunk: ResponseChunk
) -> HandlerSteps[ResponseChunk | None]:
    """Read the rest of a response into `chunk`, release the upstream connection, and return the chunk.

    Return None if the response is too long or an event stream. `chunk` then holds what has arrived so far.
    """
    is_complete = chunk.trailers is not None
    while not is_complete:
        if head.info.is_streaming or max(head.length, len(chunk.body)) > MAX_HELD_BYTES:
            return None
        session.set_deadline()
        next_chunk: ResponseChunk = yield
        if next_chunk.error is not None:
            raise next_chunk.error
        chunk.body, chunk.trailers = chunk.body + next_chunk.body, next_chunk.trailers
        is_complete = next_chunk.trailers is not None
    session.channel = None
    channel.finish(True)
    return chunk


def _try_other_versions(
    session: DownstreamSession,
    service: ProxiedService,
    retry_state: RetryState,
    first: Upstream,
    not_found: ResponseChunk,
    stats: RequestStats,
) -> HandlerSteps[None]:
    """Send a request that got 404 from `first` to the other versions. Relay the first response that is
    neither a 404 nor a server error, or else the original 404.

    The request has already been counted for `first`, so these attempts affect neither health checks nor
    rollout statistics. They do not change the client's sticky session either.
    """
    dispatcher, versions, tried = service.dispatcher, [first.version], [first]
    is_exhausted = False  # mypyc cannot compile a `break` that leaves a `try` with `finally`.
    while len(tried) <= MAX_FALLBACK_ATTEMPTS and not is_exhausted:
        upstream = pick_fallback(dispatcher.source.snapshot, first, versions, tried)
        if upstream is None:
            break
        tried.append(upstream)
        dispatcher.metrics.counters.retries["skew"] += 1
        retry_state.start_attempt(upstream)
        try:
            pool = session.context.get_pool(service, upstream)
            channel: UpstreamChannel | None = pool.take_idle(True)
            if channel is None:
                channel = yield from _acquire_channel(session, pool, stats, upstream)
            session.send_upstream(channel, upstream)
            chunk: ResponseChunk = yield
            while chunk.head is None and chunk.error is None:
                chunk = yield  # The client may already have the first version's informational responses.
            head = chunk.head
            if chunk.error is not None or head is None:
                raise chunk.error or UpstreamError(f"{upstream.hostname} did not respond")
            versions.append(upstream.version)
            status = head.info.status
            if status == 404 or status == 101 or status >= 500:
                if stats.timeline is not None:
                    stats.timeline.record_response(status)
                if status != 101:
                    yield from _hold_response(session, channel, head, chunk)  # Keeps the connection usable.
            else:
                if isinstance(dispatcher.sticky, StickyHeader):
                    head.outgoing = dispatcher.sticky.add_marker(head.outgoing, upstream)
                head.outgoing = dispatcher.add_https_headers(session.request.identity.scheme, head.outgoing)
                stats.replica = upstream.hostname
                stats.record_response(status)
                yield from _stream_response(session, channel, head, chunk, stats)
                stats.is_finished = True
                return
        except UpstreamError as error:
            if session.is_responding:
                raise
            if stats.timeline is not None:
                stats.timeline.record_failure(error)
            if not isinstance(error, UpstreamRefusedError):
                versions.append(upstream.version)
        except ResourcesExhaustedError:
            is_exhausted = True
        except ClientDisconnectedError:
            session.mark_abandoned()
            raise
        finally:
            session.abort_channel()
            upstream.work.held.pop(session, None)
            upstream.release()
    stats.replica, stats.status, session.is_streaming = first.hostname, 404, False
    _send_chunk(session, None, not_found, stats)
    stats.is_finished = True


def _ensure_timeline(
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


def _handle_admin_request(session: DownstreamSession, request: ProxyRequest) -> HandlerSteps[None]:
    """Proxy a request to the admin application. The request is not counted in the metrics and has no response
    timeout.
    """
    context, stats = session.context, RequestStats(0.0)
    session.limits = context.admin_limits
    try:
        if not context.serves_admin:
            raise NoRouteError(
                "the admin API is not served on this port; use the address of --admin-listen",
                code=ErrorCode.ADMIN_API_ON_OTHER_PORT,
            )
        channel = context.admin_pool.take_idle(not session.is_retryable) or (
            yield from _acquire_channel(session, context.admin_pool, stats, None)
        )
        session.send_upstream(channel, None)
        chunk: ResponseChunk = yield
        while (head := session.process_heads(chunk)) is None:
            chunk = yield
        if (
            service := context.route_table.find_for_https_headers(request.info.host, request.target)
        ) is not None:
            head.outgoing = service.dispatcher.add_https_headers(request.identity.scheme, head.outgoing)
        yield from _stream_response(session, channel, head, chunk, stats)
    except ClientDisconnectedError:
        raise
    except Exception as error:
        _handle_error(session, stats, error)
    finally:
        session.abort_channel()


def _buffer_request_body(
    session: DownstreamSession, request: ProxyRequest, body: RequestBody
) -> HandlerSteps[None]:
    """Wait briefly for the rest of a request body, unless the body is known to exceed `MAX_REPLAY_BYTES`.

    If the body ends in time, the replica receives the request in one piece and with a Content-Length, as it
    would from a buffering proxy. gRPC calls may be bidirectional streams, so they are not buffered.

    If the request probably has no body (`may_lack_body`), wait up to the head timeout for the first body byte
    or the end of the request. Many servers would reject such a request, a GET for example, if it were
    forwarded as chunked.
    """
    if request.chunked and GrpcCall.from_request(request) is not None:
        return
    # Testing `body.trailers` in the condition would narrow its type to None across the `yield` below, and the
    # compiled module would then reject the trailers that arrive meanwhile.
    is_complete = body.trailers is not None
    if not is_complete and request.length <= MAX_REPLAY_BYTES and not session.expects_continue:
        session.stage = BUFFERING
        deadline = session.context.now + session.limits.head_timeout
        while True:
            session.start_buffering()
            session.apply_backpressure()
            yield
            session.stop_buffering()
            if (
                body.received_bytes
                or body.trailers is not None
                or not request.may_lack_body
                or session.context.now >= deadline
            ):
                break
    if request.chunked and body.trailers == []:
        request.set_content_length(body.received_bytes)


def _wait_for_upstream(session: DownstreamSession, retry_state: RetryState) -> HandlerSteps[Upstream]:
    """Queue the request until an upstream is available, and return that upstream."""
    session.stage = QUEUED
    session.grpc_call = GrpcCall.from_request(
        session.request
    )  # The protocol of the upstream is not known yet.
    try:
        upstream = yield from session.run_in_task(
            partial(session.dispatcher.wait_for_upstream, retry_state, retry_state.last_error)
        )
        if session.is_disconnected:
            raise ClientDisconnectedError
    except BaseException:
        retry_state.release_reserved()
        raise
    return upstream


def _acquire_channel(
    session: DownstreamSession,
    pool: UpstreamConnector[Any, Any],
    stats: RequestStats,
    upstream: Upstream | None,
) -> HandlerSteps[UpstreamChannel]:
    """Wait for a connection or HTTP/2 stream from the pool, and return it. `upstream` is None for the admin
    application.
    """
    session.stage = CONNECTING
    channel: UpstreamChannel = yield from session.run_in_task(pool.acquire)
    if session.is_disconnected:
        channel.release()
        raise ClientDisconnectedError
    if channel.is_closing:
        channel.abort()
        raise UpstreamUnprocessedError(f"{pool.name} closed the connection before the request was sent")
    if stats.timeline is not None:
        stats.timeline.record_connection()
    if upstream is not None and upstream.silent:
        channel.release()
        raise UpstreamRemovedError(f"{upstream.hostname} was removed from rotation")
    return channel


def _pick_after_decline(
    session: DownstreamSession, retry_state: RetryState, upstream: Upstream
) -> Upstream | None:
    """Return another upstream to try after a replica has responded that it is unavailable.

    Return None if the request may not be retried or no other upstream is available right now.
    """
    error = UpstreamDeclinedError("the replica is unavailable")
    is_retryable = session.body is None or session.body.is_replayable
    if not is_retryable or not session.dispatcher.should_retry(
        retry_state, upstream, error, is_retryable=True
    ):
        return None
    return session.dispatcher.pick(retry_state)


def _stream_response(
    session: DownstreamSession,
    channel: UpstreamChannel,
    head: ResponseHead,
    chunk: ResponseChunk,
    stats: RequestStats,
) -> HandlerSteps[None]:
    """Relay a response to the client as it arrives. `chunk` holds the data that arrived with the response
    head.

    A response of at most `MAX_BUFFERED_RESPONSE_BYTES` is held back briefly, in the hope that it completes.
    If the replica crashes in the meantime, the client has received nothing yet, so the request can be retried
    on another replica.
    """
    upstream, session.is_streaming = session.upstream, head.info.is_streaming
    if upstream is not None and (head.info.status == 101 or session.is_streaming):
        del upstream.work.held[session]
    if head.info.status == 101:
        if stats.middleware_context is not None:
            stats.middleware_context.process_response(chunk)
        yield from run_tunnel(session, channel, chunk, stats)
        return
    is_buffering = 0 < head.length <= MAX_BUFFERED_RESPONSE_BYTES
    if is_buffering:
        session.start_buffering()
    while chunk.trailers is None:
        if not is_buffering:
            _send_chunk(session, channel, chunk, stats)
            chunk = ResponseChunk()
            session.set_deadline()
        next_chunk: ResponseChunk | None = yield
        if next_chunk is None:
            is_buffering = False
            continue
        if next_chunk.health_status and upstream is not None:
            upstream.record_answer(next_chunk.health_status)
        if next_chunk.error is not None:
            if next_chunk.body and not is_buffering:
                _send_chunk(session, channel, ResponseChunk(body=next_chunk.body), stats)
            raise next_chunk.error
        chunk.body, chunk.trailers = chunk.body + next_chunk.body, next_chunk.trailers
    session.stop_buffering()
    _send_chunk(session, channel, chunk, stats)


def _send_chunk(
    session: DownstreamSession, channel: UpstreamChannel | None, chunk: ResponseChunk, stats: RequestStats
) -> None:
    """Send a response chunk to the client. After the last chunk, release the upstream connection, if any."""
    is_complete = chunk.trailers is not None
    if is_complete and channel is not None:
        session.channel = None
        channel.finish(session.body is None or session.is_request_complete)
    if stats.middleware_context is not None:
        stats.middleware_context.process_response(chunk)
    session.send_response(chunk)
    session.stage = RESPONDING
    stats.sent_bytes += len(chunk.body)
    stats.is_complete = is_complete


def _send_local_response(session: DownstreamSession, stats: RequestStats, response: LocalResponse) -> None:
    """Send a response that the load balancer generated itself."""
    request, stats.status = session.request, response.status
    response = to_grpc_response(response) if session.grpc_call is not None else response
    response = session.context.route_table.add_https_headers(
        response, request.identity.scheme, request.info.host, request.target
    )
    if stats.middleware_context is not None:
        response = stats.middleware_context.process_local_response(response)
    stats.sent_bytes = len(response.body)
    session.send_local_response(response)
    session.stage = RESPONDING
    stats.is_complete = True


def _send_rejection(session: DownstreamSession, stats: RequestStats, response: LocalResponse) -> None:
    """Send a rejection or error response. If `response.message` is set, a browser gets an HTML error page
    instead.
    """
    if response.message:
        pages = None if stats.middleware_context is None else stats.middleware_context.pages
        response = negotiate_error_response(
            response, session.request.head, pages, maintenance=stats.is_maintenance
        )
    _send_local_response(session, stats, response)


def _handle_error(session: DownstreamSession, stats: RequestStats, error: Exception) -> None:
    """Report an error to the client with an error response. If another response has already started, abort
    that response, or end it with error trailers if it is a gRPC response.
    """
    request = session.request
    session.abort_channel()
    if not isinstance(error, LoadBalancerError):
        session.context.log_internal_error(error)
    elif not isinstance(error, (BadRequestError, PrivatePathError, NoRouteError)):
        method, target = request.method.decode(), request.target.decode("latin-1")
        log.warning(
            "request failed",
            code=LogCode.REQUEST_FAILED,
            reason=str(error),
            method=method,
            target=target,
            request_id=request.request_id,
        )
    if not session.is_responding and not stats.is_complete:
        _send_rejection(session, stats, response_for_error(error))
    elif session.grpc_call is not None and request.info.version in ("2", "3") and not stats.is_complete:
        session.send_response(ResponseChunk(trailers=make_grpc_trailers(response_for_error(error))))
    else:
        # Aborting is the only way left to show the client that the response is incomplete.
        session.abort_response()
