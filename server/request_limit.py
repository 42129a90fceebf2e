"""A request class that rejects an oversized body without buffering all of it."""

from quart import Request
from quart.wrappers.request import Body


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
    """A request with a `SizeLimitedBody`."""

    body_class = SizeLimitedBody
