"""Tunnel for a connection that has been upgraded to another protocol, such as WebSocket."""

from functools import partial

from loadbalancer.proxy.core.session import DownstreamSession, RequestStage
from loadbalancer.proxy.message.response import ResponseChunk
from loadbalancer.proxy.message.websocket_frames import GOING_AWAY_FRAME, WebSocketFrameTracker
from loadbalancer.proxy.services.request_recorder import RequestStats
from loadbalancer.proxy.upstream.channel import HandlerSteps, UpstreamChannel


def run_tunnel(
    session: DownstreamSession, channel: UpstreamChannel, response: ResponseChunk, stats: RequestStats
) -> HandlerSteps[None]:
    """Relay bytes in both directions until both sides have half-closed or one has disconnected.

    The client's bytes bypass this generator, because the session forwards them directly. When the replica of
    a WebSocket has to stop, the client is sent a "going away" close frame (RFC 6455, section 7.4.1). Any
    other tunnel then fails, because the end of the replica would look like the end of its data.

    Args:
        response: The 101 response and any bytes that followed it.
        stats: Updated with the number of bytes sent to the client and whether the tunnel closed cleanly.

    Raises:
        UpstreamProtocolError: The replica switched to a protocol that the client did not request.
    """
    head, upstream = response.head, session.upstream
    session.send_response(ResponseChunk(head=head))
    session.stage = RequestStage.TUNNEL

    # A close frame in the middle of another frame would corrupt the stream, so the tracker follows the
    # boundaries of the replica's frames.
    is_websocket = head is not None and head.info.upgrade.lower() == b"websocket"
    frames = WebSocketFrameTracker() if is_websocket and upstream is not None else None

    # The client may have sent data, or ended its direction, before the 101 arrived.
    early_data = session.start_tunnel()
    if early_data:
        channel.send_body(early_data, None)
    if session.is_half_closed:
        channel.half_close()

    # An idle tunnel gets no chunks, so an empty one makes the loop notice that it has to end.
    wake = partial(session.resume, ResponseChunk())
    if upstream is not None:
        upstream.on_drain_end.add(wake)
        upstream.accepted_websockets += int(is_websocket)

    try:
        upstream_closed = False
        chunk = ResponseChunk(body=response.body, trailers=response.trailers)
        while True:
            client_closed = session.is_half_closed
            if chunk.body:
                stats.sent_bytes += len(chunk.body)
                session.send_tunnel_data(chunk.body)
                session.extend_tunnel_deadline()
                if frames is not None:
                    frames.feed(chunk.body)

            if chunk.error is not None or (
                upstream is not None and upstream.is_stopping and not is_websocket
            ):
                # If the replica has ended its direction, the client still gets all of it.
                session.close_tunnel(graceful=upstream_closed)
                return

            if chunk.is_complete:
                if channel.is_closing:
                    break
                upstream_closed = True
                session.half_close()
            if upstream_closed and session.is_half_closed:
                break

            must_close = upstream is not None and upstream.is_closing_websockets
            if must_close and frames is not None and frames.is_at_boundary:
                if not upstream_closed:  # Nothing can be written after the end of the stream.
                    session.send_tunnel_data(GOING_AWAY_FRAME)
                break

            # The channel resumes this with the replica's bytes. An empty chunk comes from `wake`, or from the
            # session when the client has ended its direction.
            chunk = yield
    finally:
        if upstream is not None:
            upstream.on_drain_end.discard(wake)
            upstream.ended_websockets += int(is_websocket)

    session.channel = None
    # A WebSocket has close frames, which show the replica whether the client had finished.
    channel.finish(is_request_complete=client_closed or is_websocket)
    stats.is_complete = True
    session.close_tunnel(graceful=True)
