"""Sends requests through the in-memory proxy while two versions serve."""

from dataclasses import replace

from tests.support.fleet.fakes import make_snapshot
from tests.support.proxy.rig import FakeTransport, ProxyRig

GET = b"GET /app.css HTTP/1.1\r\nHost: shop\r\n\r\n"


def response(status: int, body: bytes) -> bytes:
    return b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body)


async def send_in_rollout(rig: ProxyRig, request: bytes = GET) -> FakeTransport:
    """Put version 2 in rotation, let the other upstreams linger with version 1, and send a request."""
    for upstream in rig.upstreams:
        upstream.version = 2 if upstream is rig.upstreams[0] else 1
    rig.source.publish(replace(make_snapshot(rig.upstreams[:1]), fallbacks=tuple(rig.upstreams)))
    client = rig.connect_client()
    client.send(request)
    await rig.settle()
    return client


async def respond(rig: ProxyRig, *packets: bytes) -> None:
    for packet in packets:
        rig.upstream_transports[-1].send(packet)
        await rig.settle()
    await rig.settle()
