"""Detects a client that downloads so slowly that a keep-alive server might give up on it.

A response of such a server normally moves at the client's pace. But some servers end a response if their
socket takes nothing for a while, as Puma does after ten seconds, and Puma does not name itself. A socket
takes more only when megabytes of the kernel's buffers are free, so a slow client has the same effect as one
that has paused. The rest of its download is therefore read ahead.
"""

import asyncio
from typing import Final

from loadbalancer.proxy.core.session import DownstreamSession
from loadbalancer.proxy.message.live_transfers import is_live_response
from loadbalancer.proxy.message.response import ResponseHead
from loadbalancer.proxy.services.request_recorder import RequestStats

CHECK_INTERVAL_SECONDS: Final = 3.0
"""The first interval also fills the kernel's buffers, so a client may be found slow only after two."""

MIN_BYTES_PER_SECOND: Final = 512 * 1024


class SlowClientDetector:
    """Sets `is_slow` and resumes the session with None once its client is slow. The owner must `stop` it."""

    def __init__(self, session: DownstreamSession, head: ResponseHead, stats: RequestStats) -> None:
        self.is_slow = False
        self._session = session
        self._head = head
        self._stats = stats
        self._timer = self._schedule_check()

    def stop(self) -> None:
        self._timer.cancel()

    def _schedule_check(self) -> asyncio.TimerHandle:
        loop = asyncio.get_running_loop()
        return loop.call_later(CHECK_INTERVAL_SECONDS, self._check, self._stats.sent_bytes)

    def _check(self, previous_bytes: int) -> None:
        # This test is too costly for every download, and most of them end before the first check.
        if is_live_response(self._head):
            return

        # Unless writing is paused, it is the replica that sets the pace.
        rate = (self._stats.sent_bytes - previous_bytes) / CHECK_INTERVAL_SECONDS
        if rate >= MIN_BYTES_PER_SECOND or not self._session.is_write_paused:
            self._timer = self._schedule_check()
            return

        self.is_slow = True
        self._session.resume(None)


def watch_download(
    session: DownstreamSession, head: ResponseHead, stats: RequestStats
) -> SlowClientDetector | None:
    """Start a detector for a response, or return None if the response must never be read ahead."""
    if session.limits.buffering != "auto" or session.upstream is None or session.grpc_call is not None:
        return None

    # A response without a length may be an endless stream, of which a slow client would get ever older data.
    if head.length <= 0:
        return None

    return SlowClientDetector(session, head, stats)
