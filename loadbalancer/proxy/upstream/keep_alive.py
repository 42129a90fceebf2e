"""Keeps the `ServerKind` of a replica true to what its HTTP/1.1 connections do. No I/O.

The control plane probes a replica before it enters the rotation, so that even its first upload is buffered if
it needs that. But the heartbeat path may behave unlike the other paths, and the program behind the address of
an external server can change.

A server is known to keep connections open once it has responded twice on the same one, to heartbeats or to
requests. gunicorn and Django's development server need no such proof.

Whatever the server, a connection is not reused after a 5xx, after which some servers close it without notice.
Nor is it reused after a 3xx or 4xx to a request with a body, which the replica may have left unread, or after
a response that began before the replica had received the whole request.
"""

from typing import Final

from loadbalancer.proxy.message.response import ResponseHead
from loadbalancer.routing.server_kind import ServerKind, classify_server
from loadbalancer.routing.upstream import Upstream

MAX_CONSECUTIVE_CLOSES: Final = 3
"""A keep-alive server is demoted to `CLOSING` when it has closed this many connections in a row after their
first response. Any server closes one now and then.
"""

# Enum member lookups are slow, so the hot path uses these constants.
_CLOSING: Final = ServerKind.CLOSING
_KEEP_ALIVE: Final = ServerKind.KEEP_ALIVE
_WSGI: Final = ServerKind.WSGI


class KeepAliveTracker:
    """Updates `upstream.server_kind` from the events of the upstream's connections."""

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream
        self._has_checked_name = False
        self._consecutive_closes = 0
        self._was_demoted = False
        """Whether the server counted as keep-alive until it closed too many connections."""

    @property
    def is_reuse_safe(self) -> bool:
        """Whether the server is known not to close a connection unannounced, right after a response."""
        kind = self._upstream.server_kind
        return kind is _KEEP_ALIVE or kind is _WSGI

    def record_first_response(self, head: ResponseHead) -> None:
        """Record the response to the first request of a connection."""
        if not self._has_checked_name:
            self._has_checked_name = True
            if classify_server(head.outgoing, keeps_alive=False) is _WSGI:
                self._upstream.record_server_kind(_WSGI)

        # Keep-alive servers also close the connection after an error or a rejection.
        if not head.info.keep_alive and 200 <= head.info.status < 300:
            self.record_close()

    def record_close(self) -> None:
        """Record that the server has ended a connection with its first response."""
        self._consecutive_closes += 1
        if self._consecutive_closes >= MAX_CONSECUTIVE_CLOSES and self._upstream.server_kind is _KEEP_ALIVE:
            self._was_demoted = True
            self._upstream.record_server_kind(_CLOSING)

    def record_reuse(self) -> None:
        """Record that the server has responded to a further request on a connection."""
        self._consecutive_closes = 0
        self._was_demoted = False
        if not self.is_reuse_safe:
            self._upstream.record_server_kind(_KEEP_ALIVE)

    def record_kept_open(self) -> None:
        """Record that the server has left a used connection open until the proxy no longer wanted it.

        This proves no keep-alive, but it reverses a demotion. A server that closed a few connections
        while it restarted a worker could otherwise never recover if it gets only POST requests, because those
        would no longer reuse a connection.
        """
        self._consecutive_closes = 0
        if self._was_demoted:
            self.record_reuse()
