"""Hypercorn's HTTP/1.1, with `serve` behind it.

h11 finds heads and bodies. The fast lane reads each head again, so one set of rules says what is refused, and
what a replica gets.
"""

import asyncio
from typing import Any

import h11
from hypercorn.events import Closed, RawData
from hypercorn.events import Event as ConnectionEvent
from hypercorn.protocol.events import Body, Event, StreamClosed, Trailers
from hypercorn.protocol.h11 import STREAM_ID, H2ProtocolAssumedError, H11Protocol, H11WSConnection

from loadbalancer.errors import BadRequestError, HeadTooLargeError, LoadBalancerError, UpstreamGarbledError
from loadbalancer.proxy.asgi.stream import Head, HypercornStream, Owner, hypercorn_parts
from loadbalancer.proxy.fast.answer_head import REASONS, AnswerHead, complete
from loadbalancer.proxy.fast.bodies import Framing
from loadbalancer.proxy.fast.http1_answer import own_answer
from loadbalancer.proxy.fast.http2.client_stream import ClientStream
from loadbalancer.proxy.fast.http2.frames import PREFACE, ErrorCode
from loadbalancer.proxy.fast.replica import Replica
from loadbalancer.proxy.fast.request_head import read_head
from loadbalancer.proxy.headers import UPGRADE_REQUIRED, Header
from loadbalancer.routing.upstream import Upstream

CHUNKED = b"Transfer-Encoding: chunked\r\n"
"""The line that h11 adds to the head of an answer without a length."""


class _Parser(h11.Connection):
    """Finds requests, and no more after the last one."""

    they_are_waiting_for_100_continue = False
    """Hypercorn would ask for the body at once. `serve` does that when a replica wants it."""
    head_only = False
    """Whether the answer to the present request has no body, because the method is HEAD."""

    def next_event(self) -> Any:
        """Return what has come next.

        Bytes after the last request are dropped (RFC 9112, section 9.6), and so are empty lines in front of
        a request (section 2.2).
        """
        if self.their_state is h11.MUST_CLOSE:
            return h11.NEED_DATA
        if self.their_state is h11.IDLE:
            waiting = self.trailing_data[0]
            head = waiting.lstrip(b"\r\n")
            if empty := len(waiting) - len(head):
                self._receive_buffer.maybe_extract_at_most(empty)
            self.head_only = head.startswith(b"HEAD ")
        return super().next_event()


class _Client(ClientStream):
    """A client that can log in its connection, and switch to any protocol."""

    _connection: "Http1"

    @property
    def login(self) -> Upstream | None:
        """See `Client.login`."""
        return self._connection.owner.login.upstream

    def keep(self, connection: Replica) -> bool:
        """See `Asker.keep`."""
        return self._connection.owner.login.keep(self.upstream, connection)

    def own_connection(self, upstream: Upstream) -> Replica | None:
        """See `Client.own_connection`."""
        return self._connection.owner.login.take(upstream)

    def _head(self, head: AnswerHead) -> list[Header]:
        headers = complete(head)
        if head.status == UPGRADE_REQUIRED and head.upgrade:
            headers = [*headers, (b"connection", b"upgrade"), (b"upgrade", head.upgrade)]
        return [(b":status", b"%d %b" % (head.status, head.reason)), *headers]

    def _switch(self, head: AnswerHead) -> list[Header]:
        asked, agreed = (
            {word.strip().lower() for word in words.split(b",")}
            for words in (self.request.upgrade, head.upgrade)
        )
        if not head.upgrade or not agreed <= asked:
            raise UpstreamGarbledError("the replica switched to a protocol that nobody asked for")
        self._stream.tunnel = True
        return [
            (b":status", b"101 %b" % head.reason),
            *head.headers,
            (b"connection", b"upgrade"),
            (b"upgrade", head.upgrade),
        ]


class Http1(H11Protocol):
    """HTTP/1.1 and HTTP/1.0 with one client.

    Args:
        owner: The connection.
    """

    stream: HypercornStream | None  # type: ignore[assignment]

    def __init__(self, owner: Owner) -> None:
        super().__init__(*hypercorn_parts(owner))
        self.owner, self.lane = owner, owner.lane
        self.connection = self._parser = _Parser(h11.SERVER, max_incomplete_event_size=self.lane.limits.head)
        self._passed_on = asyncio.Event()
        self._chunked = False
        """Whether the present answer comes in chunks."""

    # -- for the connection ------------------------------------------------------------------------------

    @property
    def in_flight(self) -> list[HypercornStream]:
        """The requests in flight."""
        return [] if self.stream is None else [self.stream]

    async def handle(self, event: ConnectionEvent) -> None:
        """Take what has come, and return when the replica takes more."""
        await super().handle(event)
        while self.stream is not None and self.stream.unread:
            self._passed_on.clear()
            await self._passed_on.wait()

    def drain(self) -> None:
        """The lane closes. The next answer says so."""

    # -- for Hypercorn -----------------------------------------------------------------------------------

    async def _check_protocol(self, event: h11.Request) -> None:
        """Switch to HTTP/2 for clients with prior knowledge (RFC 9113, section 3.3), and for no others."""
        if event.method == b"PRI" and event.target == b"*" and event.http_version == b"2.0":
            begin = PREFACE.partition(b"SM")[0]
            raise H2ProtocolAssumedError(begin + self.connection.trailing_data[0])

    async def _create_stream(self, event: h11.Request) -> None:
        lines = [b"%b %b HTTP/%b" % (event.method, event.target, event.http_version)]
        lines += [b"%b: %b" % header for header in event.headers.raw_items()]
        head = b"\r\n".join([*lines, b"\r\n"])
        self.stream = HypercornStream(self, STREAM_ID, _Client, head_only=event.method == b"HEAD")
        try:
            if len(head) > self.lane.limits.head:
                raise self._too_large()
            request = read_head(head, self.owner.peer, self.lane.limits, self.lane.ids)
        except LoadBalancerError as error:
            self.stream.refuse(error)
            return
        self.stream.client.begin(request, trailers=[] if request.framing is Framing.NONE else None)

    async def stream_send(self, event: Event) -> None:
        """Send an event of a stream."""
        if isinstance(event, Head):
            status, headers = event.status_code, event.headers
            kind = h11.Response if status >= 200 else h11.InformationalResponse
            if status >= 200 and event.last:
                headers = [*headers, (b"connection", b"close")]
            head = kind(status_code=status, headers=headers, reason=event.reason or REASONS.get(status, b""))
            data = self._parser.send(head)
            self._chunked = CHUNKED in data
            if self.stream is not None and self.stream.head_only:
                data = data.replace(CHUNKED, b"")  # None come.
            await self.send(RawData(data))
            if status == 101:
                self.connection = H11WSConnection(self._parser)  # It passes bytes on.
                await self.can_read.set()
        elif isinstance(event, Trailers):
            # Only chunks can have trailers.
            await self._send_h11_event(h11.EndOfMessage(headers=event.headers if self._chunked else []))
        elif self._parser.our_state is not h11.SWITCHED_PROTOCOL:
            await super().stream_send(event)
        elif isinstance(event, Body):
            await self.send(RawData(event.data))
        elif isinstance(event, StreamClosed):
            await self.send(Closed())

    async def _send_error_response(self, status_code: int) -> None:
        """Refuse bytes that are no request, or no body of one."""
        error: LoadBalancerError = BadRequestError("the bytes are not an HTTP/1.1 request")
        if status_code == 431:
            error = self._too_large()
        self.lane.accounting.refused(error.status)
        refusal = self.lane.services.refusal(error, self.lane.scheme)
        await self.send(RawData(own_answer(refusal, close=True, head_only=self._parser.head_only)))

    def _too_large(self) -> HeadTooLargeError:
        return HeadTooLargeError(f"the head is longer than {self.lane.limits.head} bytes")

    # -- for `ClientStream`: see `StreamOwner` ---------------------------------------------------------------

    @property
    def gone(self) -> bool:
        """Whether the client has gone, although nobody has told so yet."""
        return self.owner.gone

    def flush_soon(self) -> None:
        """The streams write by themselves."""

    def reset(self, stream: HypercornStream, code: ErrorCode) -> None:
        """End the connection, which has no other request."""
        del stream, code
        # In HTTP/1.0, an orderly end might look like the end of the answer.
        self.owner.abort(reset=self._parser.their_http_version == b"1.0")

    def consumed(self, stream: HypercornStream) -> None:
        """All that has come was passed on, or is dropped."""
        stream.unread = 0
        self._passed_on.set()
