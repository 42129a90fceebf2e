"""Lets a request that has lost to its hedge run on, to tell a slow replica from a stuck one.

If every loser were cancelled, a replica that is merely slow would never complete a request.
"""

import asyncio

from loadbalancer.errors import UpstreamError
from loadbalancer.proxy.core.outcomes import classify, record, record_endpoint
from loadbalancer.proxy.core.session import DownstreamSession
from loadbalancer.proxy.message.page_requests import is_page_request
from loadbalancer.proxy.message.response import ResponseChunk
from loadbalancer.proxy.upstream.channel import HandlerRunner, UpstreamChannel
from loadbalancer.routing.upstream import Upstream


def watch_overtaken(session: DownstreamSession, upstream: Upstream, key: int, is_owner: bool) -> None:
    """Take the channel from a session and await its response, unless another request is being watched.
    `key` and `is_owner` are passed to `record`.
    """
    channel = session.channel
    if channel is None or upstream.work.is_watched:
        return

    session.channel = None
    overtaken = _OvertakenRequest(channel, session, upstream, key, is_owner)
    overtaken.watch(session.limits.response_timeout)


class _OvertakenRequest(HandlerRunner):
    """Takes the place of the client's session. It does not count as in flight, so no removal waits for it."""

    def __init__(
        self,
        channel: UpstreamChannel,
        session: DownstreamSession,
        upstream: Upstream,
        key: int,
        is_owner: bool,
    ) -> None:
        super().__init__()
        self._channel = channel
        self._request = session.request
        self._source = session.dispatcher.source
        self._upstream = upstream
        self._key = key
        self._is_owner = is_owner
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, timeout: float) -> None:
        self._upstream.work.is_watched = True
        self._upstream.on_retired.append(self._end)
        self._timer = asyncio.get_running_loop().call_later(timeout, self._end)
        self._channel.set_driver(self)
        self._channel.set_read_paused(False)

    def resume(self, value: object) -> None:
        if not isinstance(value, ResponseChunk):
            return

        if value.head is not None:
            self._record(value.head.info.status)
        elif value.error is not None:
            self.fail(value.error)
        elif value.body or value.is_complete:
            self._end()

    def fail(self, error: BaseException) -> None:
        if isinstance(error, UpstreamError):
            self._record(error)
        else:
            self._end()

    def _record(self, result: int | UpstreamError) -> None:
        outcome = classify(result, has_lost=True)
        clock = asyncio.get_running_loop().time
        if outcome.is_failure:
            record_endpoint(self._upstream, self._request, result, clock())

        record(
            self._upstream,
            outcome,
            clock,
            key=self._key,
            is_owner=self._is_owner,
            is_page=is_page_request(self._request.method, self._request.target),
            in_rotation=self._source.snapshot.upstreams,
        )
        self._end(has_succeeded=outcome.is_success)

    def _end(self, *, has_succeeded: bool = False) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._end in self._upstream.on_retired:
            self._upstream.on_retired.remove(self._end)

        self._channel.abort()
        self._upstream.work.is_watched = False
        self._upstream.work.is_merely_slow = has_succeeded
