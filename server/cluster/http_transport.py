"""The production node environment: the event loop's clock, and peer messaging over HTTP.

Each peer has a bounded outbox. One task drains it, sending a batch per request while further messages queue
up. Delivery is best effort: undeliverable messages are dropped, and so are new messages when the outbox is
full. Short replies that are available immediately are piggybacked on the HTTP response.
"""

import asyncio
import logging
import random
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

import aiohttp

from server.background import BackgroundTask
from server.cluster.codec import EnvelopeCodec, EnvelopeDecodeError
from server.cluster.node import Node
from server.cluster.surroundings import Envelope
from server.log_codes import LogCode

MESSAGES_PATH = "/cluster/messages"
MESSAGES_CONTENT_TYPE = "application/msgpack"
MAX_QUEUED_MESSAGES = 10_000
"""Maximum number of messages in the send queue for one peer."""
MAX_QUEUED_BYTES = 256 * 2**20
"""Maximum number of bytes in the send queue for one peer, and in the body of one request."""
MAX_BATCH_BYTES = 2**20
"""Size limit for the messages that are sent in one HTTP request. A larger message is sent on its own."""
MAX_INLINE_REPLY_BYTES = 2**14
"""Size limit for a reply that is returned in the HTTP response. A larger reply goes into the send queue."""
MAX_BACKOFF_SECONDS = 0.5
"""Maximum delay between attempts to reach a failing peer."""
REQUEST_TIMEOUT_SECONDS = 30.0
"""Total timeout for an HTTP request to a peer. It applies even if the peer is still reading the body."""
CLIENT_TIMEOUT = aiohttp.ClientTimeout(total=None, connect=1, sock_read=2)

log = logging.getLogger(__name__)


class PeerOutbox:
    """Bounded send queue for one peer.

    Args:
        address: The peer's `host:port`.
        token: The secret that the replicas of a fleet share to authenticate their messages.
        deliver: Receives the replies that the peer includes in its HTTP response.
    """

    def __init__(
        self,
        session: aiohttp.ClientSession,
        codec: EnvelopeCodec,
        address: str,
        token: str,
        deliver: Callable[[bytes], object],
    ) -> None:
        self.address = address
        self._session = session
        self._codec = codec
        self._headers = {"Authorization": f"Bearer {token}", "Content-Type": MESSAGES_CONTENT_TYPE}
        self._deliver = deliver
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._has_messages = asyncio.Event()
        self._backoff = 0.0
        self._task = BackgroundTask(self._drain, f"outbox to {address}")
        self._task.start()

    def put(self, message: bytes) -> None:
        """Queue an encoded message for the peer. If the queue is full, the message is silently dropped."""
        if len(self._queue) < MAX_QUEUED_MESSAGES and self._queued_bytes + len(message) <= MAX_QUEUED_BYTES:
            self._queue.append(message)
            self._queued_bytes += len(message)
            self._has_messages.set()

    async def close(self) -> None:
        """Stop sending. Messages that are still queued are never delivered."""
        await self._task.stop()

    def _take_batch(self) -> bytes:
        batch: list[bytes] = []
        size = 0
        while self._queue and (not batch or size + len(self._queue[0]) <= MAX_BATCH_BYTES):
            batch.append(self._queue.popleft())
            size += len(batch[-1])
        self._queued_bytes -= size
        return self._codec.join(batch)

    async def _drain(self) -> None:
        while True:
            await self._has_messages.wait()
            self._has_messages.clear()
            while self._queue:
                await self._post(self._take_batch())

    async def _post(self, body: bytes) -> None:
        url = f"http://{self.address}{MESSAGES_PATH}"
        try:
            # Following a redirect would drop the body, so a redirect counts as a failure.
            async with (
                asyncio.timeout(REQUEST_TIMEOUT_SECONDS),
                self._session.post(url, data=body, headers=self._headers, allow_redirects=False) as response,
            ):
                if response.status >= 300:
                    log.warning(
                        "the replica at %s rejected messages with status %d",
                        self.address,
                        response.status,
                        extra={"code": LogCode.PEER_REJECTED_MESSAGES},
                    )
                    self._backoff = MAX_BACKOFF_SECONDS
                else:
                    self._backoff = 0.0
                    if replies := await response.read():
                        self._deliver(replies)
        except EnvelopeDecodeError as error:
            log.warning(
                "invalid response from the replica at %s: %s",
                self.address,
                error,
                extra={"code": LogCode.PEER_INVALID_RESPONSE},
            )
            self._backoff = MAX_BACKOFF_SECONDS
        except (aiohttp.ClientError, TimeoutError, OSError):
            # Dead peers leave the member list.
            self._backoff = min(2 * self._backoff + 0.02, MAX_BACKOFF_SECONDS)
        if self._backoff:
            await asyncio.sleep(self._backoff)


class HttpNodeEnvironment:
    """Runs one node in a replica process, and exchanges the node's messages with its peers over HTTP.

    `token` is the fleet's shared secret, which authenticates the messages.
    """

    def __init__(self, id: str, token: str, make_node: Callable[["HttpNodeEnvironment"], Node]) -> None:
        self.id = id
        self.others: tuple[str, ...] = ()
        self.rng = random.Random()
        self.storage: dict[str, Any] = {}
        self._token = token
        self._loop = asyncio.get_running_loop()
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit_per_host=2),
            timeout=CLIENT_TIMEOUT,
            cookie_jar=aiohttp.DummyCookieJar(),
        )
        self._outboxes: dict[str, PeerOutbox] = {}
        self._inline_replies: dict[str, list[bytes]] = {}
        """Replies to return in the current HTTP response, by peer. It is filled only during `deliver`."""
        self.node = make_node(self)
        self._codec = EnvelopeCodec(self.node.endpoints)
        self.node.start()

    async def set_peers(self, addresses: dict[str, str | None]) -> None:
        """Replace the set of peers and their send queues, and call the node's `members_changed`.

        Args:
            addresses: `host:port` by node id, or None for a peer that has no address yet.
        """
        stale_ids = [id for id, outbox in self._outboxes.items() if addresses.get(id) != outbox.address]
        closing = [self._outboxes.pop(id) for id in stale_ids]
        for id, address in addresses.items():
            if address is not None and id not in self._outboxes:
                self._outboxes[id] = PeerOutbox(
                    self._session, self._codec, address, self._token, self.deliver
                )
        self.others = tuple(sorted(addresses))
        self.node.members_changed()
        for outbox in closing:  # Awaited last, because a concurrent call may run in the meantime.
            await outbox.close()

    def deliver(self, body: bytes) -> bytes:
        """Pass the messages in an HTTP body from one peer to the node. Return the encoded replies, or `b""`.

        Raises:
            EnvelopeDecodeError: The body is malformed.
        """
        replies: list[bytes] = []
        try:
            for envelope in self._codec.decode(body):
                self._inline_replies = {envelope.sender: replies}
                self.node.receive(envelope)
        finally:
            self._inline_replies = {}
        return self._codec.join(replies) if replies else b""

    async def close(self) -> None:
        """Stop the node, and close all connections."""
        self.node.stop()
        for outbox in self._outboxes.values():
            await outbox.close()
        await self._session.close()

    def now(self) -> float:
        """Return the time of the event loop's clock."""
        return self._loop.time()

    def call_later(self, seconds: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
        return self._loop.call_later(seconds, callback)

    def run(self, work: Coroutine[Any, Any, None], name: str) -> "asyncio.Task[None]":
        """Start a coroutine as a task. The calling node must keep the task and report its errors."""
        return self._loop.create_task(work, name=name)

    def send(self, envelope: Envelope) -> None:
        """Queue an envelope for its recipient, or drop it if the recipient's address is unknown.

        If the recipient is waiting for the current HTTP response, a small envelope goes into that response
        instead.
        """
        if (outbox := self._outboxes.get(envelope.to)) is None:
            return
        message = self._codec.encode(envelope)
        # Large replies are queued, because building a snapshot may outlast the peer's request timeout.
        if envelope.to in self._inline_replies and len(message) <= MAX_INLINE_REPLY_BYTES:
            self._inline_replies[envelope.to].append(message)
        else:
            outbox.put(message)

    def report(self, error: Exception, where: str) -> None:
        """Log an unexpected exception from the node's code."""
        log.error(
            "internal error in %s of node %s",
            where,
            self.id,
            exc_info=error,
            extra={"code": LogCode.INTERNAL_ERROR},
        )
