"""The kinds of server, which decide whether bodies are buffered and which requests may reuse a connection."""

import re
from enum import IntEnum

_find_wsgi_server = re.compile(rb"\nserver:[ \t]*(?:gunicorn|wsgiserver)", re.IGNORECASE).search


class ServerKind(IntEnum):
    """What a server has shown about itself. Proxy processes and standbys receive these numbers."""

    UNKNOWN = 0
    CLOSING = 1
    """It closes the connection after a response, as servers do whose connections occupy a worker. Some, such
    as uWSGI, do not announce that.
    """
    KEEP_ALIVE = 2
    """It has responded to a second request on one connection."""
    WSGI = 3
    """It is gunicorn or Django's development server. These may keep connections open, and announce each
    close. But a slow client occupies a thread all the same, and Django takes a chunked body for empty.
    """


BUFFERED_KINDS = frozenset({ServerKind.UNKNOWN, ServerKind.CLOSING, ServerKind.WSGI})


def classify_server(head: bytes, keeps_alive: bool) -> ServerKind:
    """Classify a server by the head of a response, and by whether it has served a second request on the same
    connection.
    """
    if _find_wsgi_server(head):
        return ServerKind.WSGI
    return ServerKind.KEEP_ALIVE if keeps_alive else ServerKind.CLOSING


def is_buffered(buffering: str, kind: ServerKind) -> bool:
    """Return whether the bodies of a server are buffered, given the value of the option `buffering`."""
    return kind in BUFFERED_KINDS if buffering == "auto" else buffering == "on"
