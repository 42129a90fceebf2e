"""Tells caches that a URL of a single-page application is a page for a navigation, and data otherwise.

Without `Vary` on both responses, a browser keeps only the later one, and its Back button shows raw JSON.
"""

from loadbalancer.proxy.message.raw_head import get_header_values, split_tokens
from loadbalancer.proxy.message.response import ResponseChunk, ResponseHead
from loadbalancer.proxy.middleware.base import MiddlewareContext, ResponseMiddleware

_NAVIGATION_HEADERS = (b"Accept", b"Sec-Fetch-Mode")


class NavigationVary(ResponseMiddleware):
    """Adds the request headers that identify a navigation to `Vary`."""

    def on_response(self, context: MiddlewareContext, head: ResponseHead, chunk: ResponseChunk) -> None:
        del context, chunk
        listed = split_tokens(get_header_values(head.outgoing, b"vary"))
        if missing := [name for name in _NAVIGATION_HEADERS if name.lower() not in listed]:
            head.outgoing += b"vary: %b\r\n" % b", ".join(missing)
