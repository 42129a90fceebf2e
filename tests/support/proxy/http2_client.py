"""Sets up the state machine of the HTTP/2 client."""

from loadbalancer.proxy.http2.client import Http2ClientState
from loadbalancer.proxy.http2.frames import PREFACE
from loadbalancer.proxy.message.raw_head import Header
from tests.support.proxy.http2_frames import SETTINGS, ReceivedFrames, frame, parse_frames

OK: list[Header] = [(b":status", b"200"), (b"x-a", b"1")]
REQUEST: list[Header] = [(b":method", b"GET"), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"x")]


def make_client_state() -> Http2ClientState:
    """Return a state machine that has received the replica's settings, with its output drained."""
    made = Http2ClientState("S1")
    made.receive(frame(SETTINGS))
    drain_output(made)
    return made


def drain_output(made: Http2ClientState) -> ReceivedFrames:
    return parse_frames(made.take_output(1 << 30)[0].removeprefix(PREFACE))
