"""Feeds bytes to the state machine of the HTTP/1.1 server."""

from dataclasses import dataclass

from loadbalancer.config.settings import Settings
from loadbalancer.errors import LoadBalancerError
from loadbalancer.proxy.http1.server import Http1ServerPhase, Http1ServerState
from loadbalancer.proxy.message.limits import ProxyLimits
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.request import ProxyRequest, RequestReader
from tests.support.proxy.rig import IDS, make_peer

IDLE, HEAD, BODY, ANSWER, REST, TUNNEL, CLOSING, CLOSED = Http1ServerPhase


def make_state(**options: int) -> Http1ServerState:
    return Http1ServerState(
        RequestReader(make_peer(), ProxyLimits.from_settings(Settings.model_validate(options)), IDS)
    )


@dataclass
class Received:
    """What the state machine has parsed from some bytes."""

    request: ProxyRequest | None = None
    body: bytes = b""
    trailers: list[Header] | None = None
    error: LoadBalancerError | None = None

    @property
    def whole(self) -> bool:
        return self.trailers is not None


def receive(side: Http1ServerState, data: bytes) -> Received:
    """Feed bytes to the state machine through the method that its current state requires."""
    try:
        if side.state is BODY:
            return Received(None, *side.read_body(data))
        if side.state is REST:
            side.read_body(data)
        else:
            side.buffer_unread(data)
        request = side.read_request(side.unread) if side.state in (IDLE, HEAD) else None
    except LoadBalancerError as error:
        return Received(error=error)
    if request is None or request.body is None:
        return Received(request, b"", None if request is None else [])
    return Received(request, request.body.start_sending(), request.body.trailers)
