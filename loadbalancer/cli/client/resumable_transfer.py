"""Resumable, chunked uploads and idempotent requests over an unreliable connection, with progress output."""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Mapping
from typing import IO, Any, TypeVar

from rich.console import Console
from rich.filesize import decimal
from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn

from loadbalancer.artifacts.uploads import MAX_CHUNK_BYTES, Blob, compress_chunk
from loadbalancer.cli.client.admin_client import (
    AdminConnection,
    AdminUnavailableError,
    CommandError,
    PayloadTooLargeError,
    UploadRejectedError,
)
from loadbalancer.cli.output.deploy_progress import RECONNECT_TIMEOUT_SECONDS
from loadbalancer.error_codes import ErrorCode
from loadbalancer.util.backoff import backoff_delays
from loadbalancer.util.clock_and_random import new_token

MIN_CHUNK_BYTES, INITIAL_CHUNK_BYTES = 1024, 65_536
"""The minimum and the initial size of an upload chunk. The size doubles after each successful chunk and
halves after each failure.
"""

CHUNK_TIMEOUT_SECONDS = 45.0
"""Timeout for uploading one chunk. It detects connections that die without an error, as when a laptop
switches networks.
"""

RESEND_AFTER_SECONDS = 45.0
"""Time without a response after which a POST request is sent again. The idempotency key keeps the load
balancer from doing the work twice.
"""

INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.05, 3.0
"""The first and the longest delay between retries while the load balancer is unreachable."""

MAX_UPLOAD_ATTEMPTS = 4
"""Maximum number of attempts to send data that arrives corrupted or that the load balancer loses."""

T = TypeVar("T")


def print_progress(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


async def retry_if_corrupted(send: Callable[[], Awaitable[T]]) -> T:
    """Return the result of `send`, making up to `MAX_UPLOAD_ATTEMPTS` attempts while it raises
    `UploadRejectedError`.
    """
    for _ in range(MAX_UPLOAD_ATTEMPTS - 1):
        try:
            return await send()
        except UploadRejectedError:
            print_progress("sending again: the upload did not arrive intact")
    return await send()


class ResumableTransfer:
    """Sends requests and uploads to the admin API, with retries. Every method may raise `CommandError`."""

    def __init__(self, connection: AdminConnection) -> None:
        self._connection = connection
        self._chunk_size, self._max_chunk_size = INITIAL_CHUNK_BYTES, MAX_CHUNK_BYTES
        self.bytes_sent = 0
        """Total compressed size of the chunks sent, including retries."""

    async def post(self, path: str, payload: Any) -> Any:
        """POST a JSON payload, and return the `message` field of the response. Retries share one idempotency
        key, so the request takes effect only once.
        """
        headers = {"Idempotency-Key": new_token(16)}
        while True:
            try:
                return await _retry_while_unavailable(
                    lambda: self._call(RESEND_AFTER_SECONDS, "POST", path, json=payload, headers=headers)
                )
            except TimeoutError:
                await _retry_while_unavailable(lambda: self._call_with_chunk_timeout("GET", "/lb/deploy"))
                print_progress("the load balancer is still processing the request")

    async def upload(self, files: Mapping[Blob, IO[bytes]], title: str = "") -> None:
        """Upload files in chunks, skipping the bytes that the load balancer already has. If `title` is set,
        show the progress under that title.
        """
        console, total = Console(stderr=True), sum(blob.size for blob in files)
        if title and not console.is_terminal:
            print_progress(f"{title} ({decimal(total)})")
        columns = (title, BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn())
        with Progress(*columns, console=console, disable=not (title and console.is_terminal)) as progress:
            bar = progress.add_task("", total=total)
            for blob, file in files.items():
                await self._upload_blob(blob, file, lambda size: progress.advance(bar, size))

    async def _upload_blob(self, blob: Blob, file: IO[bytes], advance: Callable[[int], None]) -> None:
        offset = losses = 0

        async def send() -> int:
            return await _retry_while_unavailable(lambda: self._send_chunk(blob, file, offset))

        while losses < MAX_UPLOAD_ATTEMPTS:
            received = await retry_if_corrupted(send)
            advance(received - offset)
            if received == blob.size:
                return
            losses += received <= offset
            offset = received
        raise CommandError(
            "uploaded data is being lost; check whether the URL points to more than one load balancer",
            code=ErrorCode.UPLOAD_CORRUPTED,
        )

    async def _send_chunk(self, blob: Blob, file: IO[bytes], offset: int) -> int:
        """Send one chunk, and return how many bytes of the upload the server has received in total."""
        path = f"/lb/uploads/{blob.digest}?size={blob.size}&offset={offset}"
        while True:
            file.seek(offset)
            body = compress_chunk(file.read(self._chunk_size))
            self.bytes_sent += len(body)
            try:
                message = await self._call_with_chunk_timeout("PUT", path, data=body)
            except PayloadTooLargeError:  # The chunk exceeds --max-body or a proxy's limit.
                if self._chunk_size == MIN_CHUNK_BYTES:
                    raise
                self._chunk_size = self._max_chunk_size = max(MIN_CHUNK_BYTES, self._chunk_size // 2)
            except AdminUnavailableError:
                self._chunk_size = max(MIN_CHUNK_BYTES, self._chunk_size // 2)
                raise
            else:
                self._chunk_size = min(self._max_chunk_size, 2 * self._chunk_size)
                return int(message["received"])

    async def _call_with_chunk_timeout(self, method: str, path: str, **options: Any) -> Any:
        try:
            return await self._call(CHUNK_TIMEOUT_SECONDS, method, path, **options)
        except TimeoutError:
            raise AdminUnavailableError(
                f"the load balancer did not respond within {CHUNK_TIMEOUT_SECONDS:g} s"
            ) from None

    async def _call(self, timeout: float, method: str, path: str, **options: Any) -> Any:
        async with asyncio.timeout(timeout):
            return await self._connection.call(method, path, **options)


async def _retry_while_unavailable(request: Callable[[], Awaitable[T]]) -> T:
    """Retry a request until the load balancer responds, for up to `RECONNECT_TIMEOUT_SECONDS`."""
    clock, delays, deadline = (
        asyncio.get_running_loop().time,
        backoff_delays(INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS),
        None,
    )
    while True:
        try:
            return await request()
        except AdminUnavailableError as error:
            if deadline is None:
                deadline = clock() + RECONNECT_TIMEOUT_SECONDS
                print_progress(f"retrying: {error}")
            if clock() >= deadline:
                raise CommandError(
                    f"{error}; run the same command again to resume the upload", code=error.code
                ) from None
        await asyncio.sleep(next(delays))
