"""The stored output of a service: the file on disk, followed by what has not been written to it yet.

Appending never waits. A background task writes in a thread, and while the disk is slow or full, the newest
output stays in memory, where readers still find it.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import structlog

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.output_feed import TimedLine
from loadbalancer.platform.logs.chunks import Chunk, OutputFilter, OutputKind, OutputOrigin, take_last_lines
from loadbalancer.platform.logs.database import MAX_JOB_RECORDS, LogDatabase
from loadbalancer.util.tasks import SupervisedTask

MAX_UNWRITTEN_BYTES = 4 * 2**20
"""How much output is held in memory while it cannot be written."""

MAX_GAPS = 1000
"""For how many instances a queue remembers that it has dropped lines."""

WRITE_BYTES = 256 * 1024
"""How much output one transaction writes."""

WRITE_DELAY_SECONDS = 0.2
"""How long output is collected for one write. A killed load balancer loses that much process output."""

RETRY_SECONDS = 5.0
CLOSE_TIMEOUT_SECONDS = 5.0

T = TypeVar("T")

log = structlog.get_logger(__name__)


class ChunkQueue:
    """A queue of limited size. It drops its oldest chunks, and puts a line that says so in their place.

    Args:
        cause: Why lines may be dropped, as that line states it.
    """

    def __init__(self, max_size: int, cause: str) -> None:
        self._max_size = max_size
        self._cause = cause
        self._chunks: deque[Chunk] = deque()
        self._gaps: dict[tuple[OutputOrigin, OutputKind], tuple[int, int]] = {}
        """The number of dropped lines, and the time of the last one."""
        self.size = 0

    def __bool__(self) -> bool:
        return bool(self._chunks or self._gaps)

    def append(self, chunk: Chunk) -> None:
        self._chunks.append(chunk)
        self.size += chunk.size
        while self.size > self._max_size:
            dropped = self._pop()
            count, _ = self._gaps.get((dropped.origin, dropped.kind), (0, 0))
            self._gaps[dropped.origin, dropped.kind] = count + len(dropped.lines), dropped.lines[-1].time
        while len(self._gaps) > MAX_GAPS:
            del self._gaps[next(iter(self._gaps))]

    def peek(self) -> list[Chunk]:
        """Return all chunks, without removing them."""
        return [*self._describe_gaps(), *self._chunks]

    def take(self, size: int) -> list[Chunk]:
        """Remove and return the oldest chunks, until they add up to `size` bytes."""
        taken = self._describe_gaps()
        self._gaps.clear()
        remaining = self.size - size
        while self._chunks and self.size > remaining:
            taken.append(self._pop())
        return taken

    def _pop(self) -> Chunk:
        chunk = self._chunks.popleft()
        self.size -= chunk.size
        return chunk

    def _describe_gaps(self) -> list[Chunk]:
        return [
            Chunk(origin, [TimedLine(time, f"({count} lines dropped: {self._cause})")], kind)
            for (origin, kind), (count, time) in self._gaps.items()
        ]


@dataclass(frozen=True, slots=True)
class ArchiveSnapshot:
    """The output at one moment: the chunks on disk up to `last_id`, and then `unwritten`.

    Args:
        problem: Why the chunks on disk cannot be read, or an empty string.
    """

    last_id: int
    unwritten: Sequence[Chunk]
    problem: str = ""


class LogArchive:
    """Stores the output and the job records of a service. A read raises `BackendError` if the file fails.

    Args:
        folder: Where the file is stored, or None to keep only the newest output, in memory.
        get_size_limit: Returns the maximum size on disk in bytes. With 0, nothing is written.
    """

    def __init__(self, folder: Path | None, get_size_limit: Callable[[], int]) -> None:
        self._database = None if folder is None else LogDatabase(folder)
        self._get_size_limit = get_size_limit
        self._queue = ChunkQueue(MAX_UNWRITTEN_BYTES, "they could not be written to disk")
        self._writing: list[Chunk] = []
        """The chunks of the write that is running or has failed. They precede those in the queue."""
        self._unwritten_jobs: dict[str, str] = {}
        self._lock = asyncio.Lock()
        """Held for each access to the file, so that a reader sees a chunk either there or in memory."""
        self._has_work = asyncio.Event()
        self._is_urgent = asyncio.Event()
        self._writer: SupervisedTask | None = None
        self._is_failing = False
        self._is_closing = False
        self.on_append: list[Callable[[Chunk], None]] = []

    def append(self, chunk: Chunk) -> None:
        self._queue.append(chunk)
        for callback in self.on_append:
            callback(chunk)
        self._request_write(is_urgent=self._queue.size >= WRITE_BYTES and not self._is_failing)

    def save_job(self, id: str, record: str) -> None:
        """Store a job's record in place of its previous one."""
        self._unwritten_jobs.pop(id, None)
        self._unwritten_jobs[id] = record
        if len(self._unwritten_jobs) > MAX_JOB_RECORDS:
            del self._unwritten_jobs[next(iter(self._unwritten_jobs))]
        self._request_write(is_urgent=not self._is_failing)

    async def close(self) -> None:
        """Write what is left, if the disk permits it in time, and close the file."""
        self._is_closing = True
        self._has_work.set()
        self._is_urgent.set()
        if self._writer is not None:
            await asyncio.wait({self._writer.finished}, timeout=CLOSE_TIMEOUT_SECONDS)
            await self._writer.stop()
        with suppress(BackendError, TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_SECONDS):
                await self._call(LogDatabase.close, None)

    async def delete(self) -> None:
        """Close the archive and delete its file."""
        await self.close()
        await self._call(LogDatabase.delete, None)

    # Reading

    async def take_snapshot(self) -> ArchiveSnapshot:
        """Return the output so far. The next chunk that `on_append` reports is the first one after it."""
        async with self._lock:
            last_id, problem = 0, ""
            try:
                last_id = await self._call(LogDatabase.read_last_id, 0)
            except BackendError as error:
                problem = str(error)
            return ArchiveSnapshot(last_id, [*self._writing, *self._queue.peek()], problem)

    async def read_tail(self, snapshot: ArchiveSnapshot, selection: OutputFilter, count: int) -> list[Chunk]:
        """Return the last `count` selected lines."""
        stored: list[Chunk] = []
        if snapshot.last_id:
            stored = await self._read(lambda file: file.read_tail(selection, count, snapshot.last_id), stored)
        return take_last_lines([*stored, *selection.select(snapshot.unwritten)], count)

    async def read_all(
        self, snapshot: ArchiveSnapshot, selection: OutputFilter
    ) -> AsyncIterator[list[Chunk]]:
        """Yield all selected lines in pages, oldest first."""
        position = 0
        page: list[Chunk] = []

        def read_page(file: LogDatabase) -> tuple[list[Chunk], int]:
            return file.read_page(selection, position, snapshot.last_id)

        while position < snapshot.last_id:
            page, position = await self._read(read_page, (page, 0))
            if not page:
                break
            yield page
        if page := selection.select(snapshot.unwritten):
            yield page

    async def read_position(self, instance: str) -> int:
        """Return the time of an instance's last line on disk, or 0 if there is none."""
        return await self._read(lambda file: file.read_position(instance), 0)

    async def read_eviction_time(self, process: str | None) -> int:
        """Return the time of the newest line that the size limit has removed, or 0 if there is none."""
        return await self._read(lambda file: file.read_eviction_time(process), 0)

    async def read_jobs(self) -> list[str]:
        """Return the job records, starting with the one that changed longest ago."""
        async with self._lock:
            stored: dict[str, str] = await self._call(LogDatabase.read_jobs, {})
            return [*(stored | self._unwritten_jobs).values()]

    async def _read(self, read: Callable[[LogDatabase], T], default: T) -> T:
        async with self._lock:
            return await self._call(read, default)

    async def _call(self, function: Callable[[LogDatabase], T], default: T) -> T:
        """Call a method of the file in a thread, or return `default` if this archive has no file."""
        if self._database is None:
            return default
        try:
            return await asyncio.to_thread(function, self._database)
        except OSError as error:
            raise BackendError(
                f"cannot use {self._database.file}: {error.strerror or error}", code=ErrorCode.STORAGE_ERROR
            ) from None

    # Writing

    def _request_write(self, *, is_urgent: bool) -> None:
        if self._database is None or self._is_closing:
            return
        if self._writer is None:
            self._writer = SupervisedTask(self._run_writer, "log writer")
            self._writer.start()
        self._has_work.set()
        if is_urgent:
            self._is_urgent.set()

    async def _run_writer(self) -> None:
        while True:
            await self._has_work.wait()
            with suppress(TimeoutError):
                async with asyncio.timeout(RETRY_SECONDS if self._is_failing else WRITE_DELAY_SECONDS):
                    await self._is_urgent.wait()
            self._is_urgent.clear()
            self._has_work.clear()
            is_last = self._is_closing
            await self._write_all()
            if is_last:
                return

    async def _write_all(self) -> None:
        try:
            while self._get_size_limit() and (self._writing or self._queue or self._unwritten_jobs):
                await self._write_once()
                self._is_failing = False

                if self._queue.size < WRITE_BYTES and not self._is_closing:
                    if self._queue:
                        self._has_work.set()
                    return
        except BackendError as error:
            if not self._is_failing:
                log.warning(
                    "cannot store the output of replicas",
                    code=LogCode.LOG_STORE_FAILED,
                    reason=str(error),
                    remedy="fix the cause or set log-size to 0; the newest output is kept in memory",
                )
            self._is_failing = True
            self._has_work.set()

    async def _write_once(self) -> None:
        async with self._lock:
            chunks = self._writing = self._writing or self._queue.take(WRITE_BYTES)
            jobs = dict(self._unwritten_jobs)
            size_limit = self._get_size_limit()
            await self._call(lambda file: file.write(chunks, jobs, size_limit), None)
            self._writing = []
            self._unwritten_jobs = {
                id: record for id, record in self._unwritten_jobs.items() if jobs.get(id) != record
            }
