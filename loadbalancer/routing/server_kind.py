"""Recognizes the servers that must be shielded from slow clients, for `buffering = "auto"`."""

import re
from enum import IntEnum

_find_gunicorn = re.compile(rb"\nserver:[ \t]*gunicorn", re.IGNORECASE).search


class ServerKind(IntEnum):
    """What a server's responses have shown about it.

    A higher value overrules a lower one. Any server closes a connection now and then, so one response that
    keeps it open settles the question. Proxy processes and standbys receive these numbers.
    """

    UNKNOWN = 0
    CLOSING = 1
    """It has closed the connection after each response, as servers do whose connections occupy a worker."""
    KEEP_ALIVE = 2
    GUNICORN = 3
    """Its threaded workers keep connections open, but a slow client occupies a thread all the same."""


BUFFERED_KINDS = frozenset({ServerKind.CLOSING, ServerKind.GUNICORN})


def classify_server(head: bytes, keeps_alive: bool) -> ServerKind:
    """Classify a server by the head of its response to a request that allowed keep-alive."""
    if _find_gunicorn(head):
        return ServerKind.GUNICORN
    return ServerKind.KEEP_ALIVE if keeps_alive else ServerKind.CLOSING


def is_buffered(buffering: str, kind: ServerKind) -> bool:
    """Return whether the bodies of a server are buffered, given the value of the option `buffering`."""
    return kind in BUFFERED_KINDS if buffering == "auto" else buffering == "on"
