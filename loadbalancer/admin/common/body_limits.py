"""Size limits for the request bodies of the admin API."""

import re
from typing import Any

from quart import Request
from quart.wrappers.request import Body

MAX_BODY_BYTES = 64 * 1024
"""Default size limit for the body of an admin request. It is enough for a thousand hostnames."""

MAX_CONFIG_BYTES = 4 * 1024 * 1024
"""Size limit for a configuration file sent as JSON."""

UPLOADS_PREFIX, MAX_CHUNK_BODY_BYTES = "/lb/uploads/", 1024 * 1024
"""The path prefix under which images and folders are uploaded in chunks, and the body size limit for one
chunk.
"""

_CHUNK_PATH = re.compile(r"/lb(/services/[^/]+)?/uploads/[^/]+")

RUN_PREFIX = "/lb/run/"
"""The path prefix under which the client of a running command sends its input and acknowledgments."""

_INPUT_PATH = re.compile(r"/lb(/services/[^/]+)?/run/[^/]+/input")


def get_body_limit(method: str, path: str) -> int:
    """Return the body size limit for a request, in bytes."""
    if method == "PUT" and _CHUNK_PATH.fullmatch(path):  # On a standby, the path includes the service.
        return MAX_CHUNK_BODY_BYTES
    if method == "POST" and _INPUT_PATH.fullmatch(path):
        return MAX_CHUNK_BODY_BYTES
    is_config = method == "PUT" and (path == "/lb/services" or path.startswith("/lb/projects/"))
    return MAX_CONFIG_BYTES if is_config else MAX_BODY_BYTES


class SizeLimitedBody(Body):
    """A request body that ends as soon as it exceeds its size limit, so that awaiting it raises 413.

    Quart 0.23 would buffer a chunked body of any size before it checks the limit. Quart 0.22 stops at the
    limit by itself, and never calls `put`.
    """

    def __init__(self, expected_content_length: int | None, max_content_length: int | None) -> None:
        super().__init__(expected_content_length, max_content_length)
        self._remaining_bytes = float("inf") if max_content_length is None else max_content_length

    async def put(self, data: bytes) -> None:
        if self._remaining_bytes < 0:
            return
        self._remaining_bytes -= len(data)
        await super().put(data)
        if self._remaining_bytes < 0:
            self.set_complete()


class SizeLimitedRequest(Request):
    """A request whose body size limit depends on its method and path."""

    body_class = SizeLimitedBody

    def __init__(self, method: str, scheme: str, path: str, *args: Any, **kwargs: Any) -> None:
        kwargs["max_content_length"] = get_body_limit(method, path)
        super().__init__(method, scheme, path, *args, **kwargs)
