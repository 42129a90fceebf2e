"""A stream as the client of a request: the shell between a stream and `serve`."""

import math
from typing import Any, Final, Protocol

from mypy_extensions import mypyc_attr

from loadbalancer.answers import Answer, encode
from loadbalancer.errors import LoadBalancerError, UpstreamGarbledError
from loadbalancer.proxy.delivery import LINGER
from loadbalancer.proxy.fast.answer_head import AnswerHead, complete
from loadbalancer.proxy.fast.bodies import ChunkedReader
from loadbalancer.proxy.fast.client import Client, ClientGoneError, Stage, log_pause
from loadbalancer.proxy.fast.client_side import END_OF_HEAD
from loadbalancer.proxy.fast.common import Common
from loadbalancer.proxy.fast.http2.frames import ErrorCode
from loadbalancer.proxy.fast.http2.websocket import proof
from loadbalancer.proxy.fast.quick import AnyRequest, UsualRequest
from loadbalancer.proxy.fast.replica_side import Answered
from loadbalancer.proxy.fast.request_body import RequestBody
from loadbalancer.proxy.fast.serve import serve
from loadbalancer.proxy.headers import Header, first

_TUNNEL: Final = Stage.TUNNEL


class AnyStream(Protocol):
    """What a request needs of its stream: see `http2.stream.Stream`."""

    head_only: bool
    tunnel: bool
    unread: int

    @property
    def held(self) -> bool:
        """Whether so much waits for the client that no more should be read from the replica."""

    @property
    def lingers(self) -> bool:
        """Whether the whole answer is sent, and the request has not ended."""

    def send_head(self, fields: list[Header]) -> None:
        """Send a head, informational or final."""

    def send_body(self, data: bytes) -> None:
        """Send a part of the body."""

    def send_end(self, trailers: list[Header]) -> None:
        """End the message."""


class StreamOwner(Protocol):
    """The connection of a stream."""

    lane: Common

    @property
    def gone(self) -> bool:
        """Whether the client has gone, although the event loop has not told so yet."""

    def flush_soon(self) -> None:
        """Write the frames that wait."""

    def reset(self, stream: Any, code: ErrorCode) -> None:
        """End a stream at once."""

    def consumed(self, stream: Any) -> None:
        """All that has come of a stream was passed on, or is dropped."""


@mypyc_attr(allow_interpreted_subclasses=True)
class ClientStream(Client):
    """One request of a connection with HTTP/2.

    Args:
        connection: The connection.
        stream: The stream.
    """

    __slots__ = ("_connection", "_early", "_stream")

    def __init__(self, connection: StreamOwner, stream: AnyStream) -> None:
        super().__init__(connection.lane)
        self._connection = connection
        self._stream = stream
        self._early = b""
        """The bytes of another protocol that came before the replica has agreed to it."""

    # -- for the connection ------------------------------------------------------------------------------

    def begin(self, request: AnyRequest, data: bytes = b"", trailers: list[Header] | None = None) -> None:
        """Serve a request. `data` and `trailers`: what has come of its body already, as for `receive`."""
        self.request = request
        if isinstance(request, UsualRequest):
            pass  # it is whole
        elif self._stream.tunnel:
            self.body = RequestBody()
            self.body.trailers = []
            self._early, self.half_closed = data, trailers is not None
        else:
            self.take(request, data, trailers)
        self.start(self._serve(request))
        self.regulate()

    async def _serve(self, request: AnyRequest) -> None:
        try:
            await serve(self, request)
        except ClientGoneError:
            pass
        except Exception as error:
            self.lane.defect(error)
            self._connection.reset(self._stream, ErrorCode.INTERNAL_ERROR)
        else:
            self.clear()
            self.deadline = self.lane.now + self.lane.limits.idle_timeout
            self.regulate()

    def receive(self, data: bytes, trailers: list[Header] | None) -> None:
        """Pass a part of the request on. `trailers`: the headers after the body, if it ends; else None."""
        if not self._stream.tunnel:
            self.body_came(data, trailers)
        elif self.stage is not _TUNNEL:
            self._early += data
            self.half_closed = trailers is not None
        elif self.replica is not None:
            if data:
                self.replica.send(data, None)
            self.tunnel_alive()
            if trailers is not None:
                self.half_closed = True
                self.replica.close_half()
                self.resume(Answered())
        self.regulate()

    def expired(self) -> None:
        """The deadline has passed."""
        self.deadline = math.inf
        if self._stream.lingers:
            self._connection.reset(self._stream, ErrorCode.NO_ERROR)  # nobody needs the rest of the request
        elif self.stage is Stage.NONE:
            log_pause(self.limits.idle_timeout)
            self._connection.reset(self._stream, ErrorCode.CANCEL)
        else:
            self.run_out()

    def defect(self, error: BaseException) -> None:
        """Handle an unforeseen exception of the load balancer itself."""
        if self.stage is Stage.NONE:
            self.lane.defect(error)
            self.break_off()
        else:
            self.fail(error)

    def refuse(self, error: LoadBalancerError) -> None:
        """Answer with an error, because the head is no request that can be served."""
        self.answer(self.lane.services.refusal(error, self.lane.scheme))

    def cancel(self) -> None:
        """The client has cancelled the request, or its connection has ended."""
        self.fail(ClientGoneError())

    def moved(self) -> None:
        """A part of the answer was sent to the client."""
        self._note_held()
        if self._stream.lingers:
            self.deadline = self.lane.now + LINGER
        elif self.stage is Stage.NONE:
            self.deadline = self.lane.now + self.lane.limits.idle_timeout
        elif self.write_held:
            self.set_deadline()

    # -- for `serve`: see `Client` -------------------------------------------------------------------------

    @property
    def gone(self) -> bool:
        """See `Client.gone`."""
        return self._connection.gone

    def inform(self, head: AnswerHead) -> None:
        """See `Client.inform`."""
        self._stream.send_head(_fields(head.status, head.headers))
        self._connection.flush_soon()

    def ask_for_body(self) -> None:
        """See `Client.ask_for_body`."""
        self._stream.send_head([(b":status", b"100")])
        self._connection.flush_soon()

    def send(self, answered: Answered) -> None:
        """See `Client.send`."""
        stream, head = self._stream, answered.head
        if head is not None:
            stream.send_head(self._switch(head) if head.status == 101 else self._head(head))
        stream.send_body(answered.body)
        if answered.whole:
            stream.send_end([(name.lower(), value) for name, value in answered.trailers])
        self._connection.flush_soon()
        self._note_held()

    def pass_on(self, data: bytes, post: bool) -> None:
        """See `Client.pass_on`. All frames of a turn of the loop are written together anyway."""
        del post
        end = data.find(END_OF_HEAD)
        body, chunked = data[end + len(END_OF_HEAD) :], False
        fields: list[Header] = [(b":status", data[9:12])]
        for line in data[data.find(b"\n") + 1 : end].split(b"\r\n"):
            name, _, value = line.partition(b":")
            name = name.lower()
            if name == b"transfer-encoding":
                chunked = True
            else:
                fields.append((name, value.strip(b" \t")))
        stream = self._stream
        stream.send_head(fields)
        stream.send_body(ChunkedReader(len(data)).read(body)[0] if chunked else body)
        stream.send_end([])
        self._connection.flush_soon()
        self._note_held()

    def _head(self, head: AnswerHead) -> list[Header]:
        if self._stream.tunnel and head.status < 300:
            # For the client, this status would say that the WebSocket is open (RFC 8441, section 5).
            raise UpstreamGarbledError(f"the replica answered the handshake with {head.status}, and not 101")
        return _fields(head.status, complete(head))

    def _switch(self, head: AnswerHead) -> list[Header]:
        """Accept an extended CONNECT (RFC 8441, section 5.1)."""
        if not self._stream.tunnel or head.upgrade.strip().lower() != b"websocket":
            raise UpstreamGarbledError("the replica switched to a protocol that nobody asked for")
        if first(head.headers, b"sec-websocket-accept") != proof(self.read_in_general(self.request)):
            raise UpstreamGarbledError("the replica does not prove that it speaks the WebSocket protocol")
        return _fields(
            200, [header for header in head.headers if header[0].lower() != b"sec-websocket-accept"]
        )

    def answer(self, ours: Answer) -> None:
        """See `Client.answer`."""
        stream = self._stream
        stream.send_head(_fields(ours.status, encode(ours)))
        if not stream.head_only:
            stream.send_body(ours.body)
        stream.send_end([])
        self._connection.flush_soon()

    def break_off(self) -> None:
        """See `Client.break_off`."""
        self._connection.reset(self._stream, ErrorCode.INTERNAL_ERROR)

    def give_up(self) -> None:
        """See `Client.give_up`."""
        self._connection.reset(self._stream, ErrorCode.CANCEL)
        self.fail(ClientGoneError())

    def switch(self) -> bytes:
        """See `Client.switch`."""
        early, self._early = self._early, b""
        self.tunnel_alive()
        self.regulate()
        return early

    def tunnel(self, data: bytes) -> None:
        """See `Client.tunnel`."""
        self._stream.send_body(data)
        self._connection.flush_soon()
        self._note_held()

    def close_half(self) -> None:
        """See `Client.close_half`.

        A WebSocket is over when its server closes its half (RFC 6455, section 7.1.1).
        """
        self.half_closed = True

    def tunnel_ended(self, *, orderly: bool) -> None:
        """See `Client.tunnel_ended`."""
        if orderly:
            self._stream.send_end([])
            self._connection.flush_soon()
        else:
            self._connection.reset(self._stream, ErrorCode.CANCEL)

    def regulate(self) -> None:
        """See `Client.regulate`: the client may send as much again as was passed on, or is dropped."""
        stream = self._stream
        if stream.unread and not self._early and not self.must_wait:
            self._connection.consumed(stream)

    # -- within ------------------------------------------------------------------------------------------

    def _note_held(self) -> None:
        if self._stream.held is not self.write_held:
            self.hold(not self.write_held)


def _fields(status: int, headers: list[Header]) -> list[Header]:
    """Return the fields of an answer. Names are in lower case in HTTP/2 (section 8.2.1)."""
    return [(b":status", b"%d" % status), *[(name.lower(), value) for name, value in headers]]
