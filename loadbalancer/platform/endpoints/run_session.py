"""Relays a job's output to the client of `loadbalancer run`, and stops the job if that client is lost.

The client acknowledges the output that it has written, and at most `WINDOW_BYTES` are unacknowledged. A slow
reader therefore slows the command down, and no proxy on the way has to buffer its output or sees a stalled
connection. Acknowledgments also renew a lease, which detects a client that vanishes without closing.
"""

import asyncio
import json
from collections.abc import AsyncIterator

from loadbalancer.fleet.model.job_streams import (
    FRAME_HEADER,
    KEEPALIVE,
    KEEPALIVE_SECONDS,
    LEASE_SECONDS,
    STATE,
    WINDOW_BYTES,
)
from loadbalancer.platform.endpoints.serializers import serialize_started_job
from loadbalancer.platform.jobs.runner import Job
from loadbalancer.util.waiting import WakeupEvent, wait_for_first


class RunSession:
    """The connection between a started job and its client. The caller runs `relay` in a task."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.attachment = job.request.attachment
        self.streams = self.attachment.streams if self.attachment else None
        self._frames: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._sent = self._acknowledged = 0
        self._is_connected = True
        self._changed = WakeupEvent()
        self._lease = asyncio.get_running_loop().call_later(LEASE_SECONDS, self.disconnect)

    def acknowledge(self, received: int) -> None:
        """Renew the lease, and record how many bytes of output the client has consumed in all."""
        self._lease.cancel()
        self._lease = asyncio.get_running_loop().call_later(LEASE_SECONDS, self.disconnect)
        self._acknowledged = max(self._acknowledged, min(received, self._sent))
        self._changed.interrupt()

    def disconnect(self) -> None:
        """Stop the job. Its remaining output is discarded, so that it can exit."""
        self._is_connected = False
        self.job.cancel()
        self._changed.interrupt()

    async def relay(self) -> None:
        """Queue the job's state, its output and its final state for `stream`."""
        try:
            self._send_state()
            async for stream, data in self._read_output():
                while self._is_connected and self._sent - self._acknowledged >= WINDOW_BYTES:
                    if self.job.finished.done():
                        break
                    await wait_for_first(self._changed.future, self.job.finished)

                if self._is_connected:
                    self._sent += len(data)
                    self._frames.put_nowait(FRAME_HEADER.pack(stream, len(data)) + data)

            if self.attachment is not None:
                self.attachment.drained.set_result(None)
            await self.job.wait()
            self._send_state()
        finally:
            self._lease.cancel()
            self.job.cancel()
            self._frames.put_nowait(None)

    async def stream(self) -> AsyncIterator[bytes]:
        """Yield the body of the response. Closing this generator early stops the job."""
        try:
            while True:
                try:
                    async with asyncio.timeout(KEEPALIVE_SECONDS):
                        frames = [await self._frames.get()]
                except TimeoutError:
                    frames = [FRAME_HEADER.pack(KEEPALIVE, 0)]
                frames += [self._frames.get_nowait() for _ in range(self._frames.qsize())]
                yield b"".join(filter(None, frames))
                if frames[-1] is None:
                    return
        finally:
            self.disconnect()

    def _send_state(self) -> None:
        state = json.dumps(serialize_started_job(self.job)).encode()
        self._frames.put_nowait(FRAME_HEADER.pack(STATE, len(state)) + state)

    async def _read_output(self) -> AsyncIterator[tuple[int, bytes]]:
        while self.streams is not None and (chunk := await self.streams.read()) is not None:
            yield chunk
