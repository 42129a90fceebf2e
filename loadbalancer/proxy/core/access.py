"""Runs a request through the access controls of its service, and again if they change while it waits."""

from dataclasses import replace

from loadbalancer.proxy.core.responses import send_rejection
from loadbalancer.proxy.core.session import (
    CONNECTING,
    ClientDisconnectedError,
    DownstreamSession,
)
from loadbalancer.proxy.dispatch.retry_state import RetryState
from loadbalancer.proxy.message.grpc import GrpcCall
from loadbalancer.proxy.middleware.base import MiddlewareContext
from loadbalancer.proxy.middleware.chain import MiddlewareChain
from loadbalancer.proxy.services.request_recorder import RequestStats
from loadbalancer.proxy.services.route_table import ProxiedService, RouteTable
from loadbalancer.proxy.upstream.channel import HandlerSteps


def run_request_middleware(
    session: DownstreamSession, service: ProxiedService, chain: MiddlewareChain, stats: RequestStats
) -> HandlerSteps[bool]:
    """Run the service's request middleware, and return whether the request may proceed.

    If a middleware rejects the request, its response is sent to the client.
    """
    session.stage = CONNECTING
    # On a second run, the new chain must see the client's headers, and not those that the first one has set.
    if stats.middleware_context is not None:
        stats.middleware_context.restore_headers()
    middleware_context = MiddlewareContext(
        session.request, session.context.auth_client, chain.response_middleware, chain.error_pages
    )
    stats.middleware_context = middleware_context
    for middleware in chain.request_middleware:
        result = middleware.on_request(middleware_context)
        if result is None:
            continue
        try:
            rejection = (yield from session.run_in_task(result)) if callable(result) else result
        except ClientDisconnectedError:
            if middleware.record_abandoned(middleware_context):
                service.accounting.metrics.counters.rejections[middleware.name] += 1
            raise
        if rejection is not None:
            service.accounting.metrics.counters.rejections[middleware.name] += 1
            session.grpc_call = GrpcCall.from_request(session.request)
            send_rejection(session, stats, rejection)
            return False
    return True


def recheck_access(
    session: DownstreamSession,
    service: ProxiedService,
    route_table: RouteTable,
    retry_state: RetryState,
    stats: RequestStats,
) -> HandlerSteps[ProxiedService | None]:
    """Apply the access controls that have been added since the request passed `route_table`. An `apply` may
    add them while a request waits. At startup, too, those that were set with `apply` arrive late.

    Returns:
        The service with the controls that the request has now passed, which are those of the current route
        table, or None if a middleware has rejected the request.

    Raises:
        LoadBalancerError: The path has become private or ambiguous, or has moved to another service.
    """
    # Middleware may wait for a password check or an authentication service, so the table may change again.
    while session.context.route_table is not route_table:
        route_table = session.context.route_table
        if (rejection := route_table.recheck(service, session.request)) is not None:
            retry_state.release_reserved()
            raise rejection
        current = route_table.get(service.name) or service
        chain = current.middleware or service.middleware
        # An unchanged chain does not run twice, because its rate limit would count the request twice.
        if chain is not None and chain is not service.middleware:
            retry_state.release_reserved()  # Other requests can use the slot while this one is checked.
            if not (yield from run_request_middleware(session, service, chain, stats)):
                return None
        # The request was prepared for the old options, so it takes over nothing but the access controls.
        service = replace(service, private_paths=current.private_paths, middleware=chain)
    return service
