"""Requests a page directly from a replica, with the headers that the proxy would send for a client."""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace

import h2.exceptions

from loadbalancer.config.options.middleware import parse_header
from loadbalancer.fleet.health.probe.http1 import HeartbeatProtocol, HeartbeatResponse
from loadbalancer.fleet.health.probe.http2 import send_http2_request
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.page_check import PageRequest, PageResponse
from loadbalancer.net.hostnames import LOOPBACK
from loadbalancer.net.upstream_tls import connect

USER_AGENT = "loadbalancer-check"

MAX_REDIRECTS = 3

UNSUPPORTED_MEDIA_TYPE = 415
"""The status with which a gRPC server should reject other requests (gRPC's `doc/PROTOCOL-HTTP2.md`)."""


async def request_page(
    instance: Instance, request: PageRequest, configured_headers: Sequence[str], timeout: float
) -> PageResponse:
    """Return the replica's response, or the server error or debug page to which its redirects lead.

    A 4xx after a redirect proves nothing, because the target may need a cookie or belong to another service.

    Args:
        configured_headers: The `--request-header` values.
    """
    first = await _request_once(instance, request, configured_headers, timeout)
    response = first
    for _ in range(MAX_REDIRECTS):
        target = request.follow(response.location) if response.location else None
        if target is None or target == request:
            break
        request = target
        response = await _request_once(instance, request, configured_headers, timeout)
        if response.is_server_error or response.is_debug_page:
            return replace(response, redirected_to=request.path.partition("?")[0])
    return first


async def _request_once(
    instance: Instance, request: PageRequest, configured_headers: Sequence[str], timeout: float
) -> PageResponse:
    send = _send_http2 if instance.version.spec.is_http2 else _send_http1
    try:
        async with asyncio.timeout(timeout):
            return await send(instance, request, _build_headers(request, configured_headers))
    except TimeoutError:
        return PageResponse(error=f"start-timeout of {timeout:g} s exceeded")
    except OSError as error:
        return PageResponse(error=error.strerror or str(error))
    except h2.exceptions.ProtocolError:
        return PageResponse(error="HTTP/2 protocol error")


def _build_headers(request: PageRequest, configured: Sequence[str]) -> list[tuple[str, str]]:
    headers = {
        "host": request.host,
        "user-agent": USER_AGENT,
        "accept": "text/html,*/*;q=0.8",
        "x-forwarded-for": LOOPBACK,
        "x-forwarded-proto": request.scheme,
        "x-forwarded-host": request.host,
        "x-forwarded-prefix": request.stripped_prefix,
    }
    overrides = [(name.lower(), value) for name, value in map(parse_header, configured)]
    for name, _ in overrides:
        headers.pop(name, None)
    return [(name, value) for name, value in (*headers.items(), *overrides) if value]


async def _send_http1(
    instance: Instance, request: PageRequest, headers: list[tuple[str, str]]
) -> PageResponse:
    lines = "".join(f"{name.title()}: {value}\r\n" for name, value in headers)
    exchange = HeartbeatProtocol(
        f"GET {request.target} HTTP/1.1\r\n{lines}Connection: close\r\n\r\n".encode(),
        reads_body=request.reads_body,
    )
    with closing(exchange):
        await connect(exchange, instance.host, instance.port, instance.origin)
        await exchange.closed
    if isinstance(exchange.response, HeartbeatResponse):
        if exchange.has_eof and exchange.response.lacks_body:
            return PageResponse(error="the body was cut short")
        body = exchange.received if request.reads_body else b""
        return PageResponse(exchange.response.status, location=exchange.response.location, body=body)
    return PageResponse(error=exchange.response or "the connection was closed")


async def _send_http2(
    instance: Instance, request: PageRequest, headers: list[tuple[str, str]]
) -> PageResponse:
    head = [
        (":method", "GET"),
        (":path", request.target),
        (":scheme", instance.origin.scheme if instance.origin else "http"),
        (":authority", dict(headers).get("host", request.host)),
        *((name, value) for name, value in headers if name != "host"),
    ]
    response = await send_http2_request(
        instance.host, instance.port, instance.origin, head, reads_body=request.reads_body
    )

    if response.reset_code is not None:  # gRPC's C core treats a GET this way.
        return PageResponse(error="the stream was reset", is_grpc=True)

    status = int(response.headers[":status"])
    return PageResponse(
        status,
        is_grpc="grpc-status" in response.headers or status == UNSUPPORTED_MEDIA_TYPE,
        location=response.headers.get("location", "") if 300 <= status < 400 else "",
        body=response.body,
    )
