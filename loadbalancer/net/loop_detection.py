"""Recognizes a request that the load balancer has sent to an external server and then received again.

This happens when the server's name moves to the load balancer. Comparing addresses would not show it, because
the public address often belongs to a router or a Docker host. Each request therefore gets a marker in its
`CDN-Loop` header (RFC 8586).
"""

import socket
from functools import lru_cache

import xxhash

LOOP_HEADER = "cdn-loop"

MAX_PASSES = 3
"""How often a request may be sent to the same server. An application that calls its own public URL may copy
the headers of the request that it is handling, which is no loop.
"""


@lru_cache(maxsize=1024)
def get_loop_marker(url: str) -> bytes:
    """Return the marker of the requests that this machine sends to a server.

    All proxy processes use the same marker. A load balancer on another machine uses a different one, because
    the same URL may lead elsewhere from there.
    """
    return b"loadbalancer-" + xxhash.xxh64_hexdigest(f"{socket.gethostname()} {url}".encode()).encode()


def format_heartbeat_markers(url: str) -> str:
    """Return the header value for a heartbeat, which must fail on its first return to the load balancer."""
    return ", ".join([get_loop_marker(url).decode()] * MAX_PASSES)


def has_looped(head: bytes, url: str) -> bool:
    """Return whether a request must not be sent to the server at `url` again."""
    return head.count(get_loop_marker(url)) >= MAX_PASSES
