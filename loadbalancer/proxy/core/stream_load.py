"""Decides whether a response that arrives bit by bit counts as load on its replica.

A subscription may stay open for hours, and costs its replica nearly nothing. A stream of generated text keeps
a language model at work until it ends. The two look alike, so this is a guess, which only steers requests: a
client asks for work with a POST, and work produces data every second.
"""

import asyncio
from typing import Final

from loadbalancer.proxy.core.attempt import Attempt
from loadbalancer.proxy.message.response import UNKNOWN_LENGTH, ResponseHead

CHECK_INTERVAL_SECONDS: Final = 1.0

MAX_SILENCE_SECONDS: Final = 5.0
"""A stream whose pauses add up to this is a subscription, even if it sends a ping every few seconds."""

MAX_AGE_SECONDS: Final = 120.0
"""An older stream is a subscription too. Otherwise, those with frequent messages would be load for ever, and
every other request would go to a replica that has just been added.
"""


class StreamLoad:
    """Counts a stream as load until it looks like a subscription. The owner must `stop` it."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._upstream = attempt.upstream
        self._stats = attempt.stats
        self._age = 0.0
        self._silence = 0.0

        self._upstream.work.active_streams.add(attempt)
        self._timer = self._schedule_check()

    def stop(self) -> None:
        self._timer.cancel()
        self._upstream.work.active_streams.discard(self._attempt)

    def _schedule_check(self) -> asyncio.TimerHandle:
        loop = asyncio.get_running_loop()
        return loop.call_later(CHECK_INTERVAL_SECONDS, self._check, self._stats.sent_bytes)

    def _check(self, previous_bytes: int) -> None:
        self._age += CHECK_INTERVAL_SECONDS
        if self._stats.sent_bytes == previous_bytes:
            self._silence += CHECK_INTERVAL_SECONDS

        if self._silence < MAX_SILENCE_SECONDS and self._age < MAX_AGE_SECONDS:
            self._timer = self._schedule_check()
            return

        # Only event streams and gRPC streams have left `held`. Any other response may be a slow download,
        # which stays load until `routing.background` finds it overtaken.
        self.stop()
        if self._attempt not in self._upstream.work.held:
            self._upstream.add_background(self._attempt, self._attempt.stream_sent_at)


def start_stream(attempt: Attempt, head: ResponseHead) -> StreamLoad | None:
    """Account for a response that has begun. Return the object that counts it as load, if it may be work."""
    session, upstream = attempt.session, attempt.upstream

    # A tunnel, an event stream or a gRPC stream may be idle for hours. It must not pass for the replica's
    # oldest request, which is taken to be the one that blocks a busy replica.
    is_tunnel = head.info.status == 101
    is_open_ended = is_tunnel or session.is_streaming or session.grpc_call is not None
    if is_open_ended:
        attempt.stream_sent_at = upstream.work.held.pop(attempt)

    has_open_length = is_open_ended or head.length == UNKNOWN_LENGTH
    if has_open_length and not is_tunnel and session.request.method == b"POST" and attempt.is_work:
        upstream.remove_background(attempt)  # It may have been overtaken while it waited for its turn.
        return StreamLoad(attempt)

    if is_open_ended:
        upstream.add_background(attempt, attempt.stream_sent_at)
    return None
