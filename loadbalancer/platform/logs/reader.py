"""Reads and follows the stored output of a service for `/lb/logs`."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import replace

from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.inspector import Lines
from loadbalancer.fleet.model.output_tail import read_instance_tail
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_health import get_display_reason
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.platform.jobs.runner import JobKind
from loadbalancer.platform.logs.archive import ArchiveSnapshot, ChunkQueue, LogArchive
from loadbalancer.platform.logs.chunks import Chunk, OutputFilter, OutputOrigin, format_line_time

MAX_QUEUED_BYTES = 2 * 2**20
"""How much output is queued for one client that follows the logs."""

BATCH_BYTES = 64 * 1024

LOG_TAIL_TIMEOUT_SECONDS = 1.0
"""How long to wait for the backend to return the last output lines of a running replica."""

MAX_FOLLOWERS = 16
"""Maximum number of clients that follow the logs at the same time.

At the limit, a new client evicts the oldest one. A disconnect is noticed only when a line is sent, so
disconnected clients could otherwise keep new ones out.
"""

_DEPLOYMENT_JOBS = (JobKind.BUILD, JobKind.BEFORE, JobKind.RELEASE)


class _Follower:
    """The unsent output of a client that follows the logs."""

    def __init__(self, selection: OutputFilter) -> None:
        self._selection = selection
        self._queue = ChunkQueue(MAX_QUEUED_BYTES, "they were not read in time")
        self._changed = asyncio.Event()
        self._is_closed = False

    def offer(self, chunk: Chunk) -> None:
        for selected in () if self._is_closed else self._selection.select([chunk]):
            self._queue.append(selected)
            self._changed.set()

    def close(self) -> None:
        """End the stream, and discard the unsent output."""
        self._is_closed = True
        self._queue.take(self._queue.size)
        self._changed.set()

    async def read(self) -> AsyncIterator[list[Chunk]]:
        while not self._is_closed:
            if self._queue:
                yield self._queue.take(BATCH_BYTES)
            else:
                self._changed.clear()
                await self._changed.wait()


class ReplicaLogReader:
    """Reads and follows the output of a pool's replicas and jobs, past and present."""

    def __init__(self, replica_set: ReplicaSet, archive: LogArchive) -> None:
        self._replica_set = replica_set
        self._archive = archive
        self._followers: list[_Follower] = []
        """The clients that follow the logs, oldest first."""
        self._is_closed = False

    async def is_known(self, selection: OutputFilter) -> bool:
        """Return whether the selected hostname and process type belong to a replica or to stored output."""
        if self._select_replicas(selection):
            return True
        names = OutputFilter(selection.hostname, selection.process)
        return bool(await self._archive.read_tail(await self._archive.take_snapshot(), names, 1))

    async def read(
        self, selection: OutputFilter, tail: int | None, *, timestamps: bool = False
    ) -> AsyncIterator[Lines]:
        """Yield the selected lines, each prefixed with its hostname. For a replica that is down, the reason
        follows.

        Args:
            tail: The number of lines for each replica in turn. Jobs and removed replicas come first, and
                share that number. Unless a name is selected, the commands of earlier deployments are left
                out. None selects all lines, in the order of their arrival.
            timestamps: Whether to put the time before each line.
        """
        snapshot = await self._archive.take_snapshot()
        formatter = _LineFormatter(timestamps=timestamps)
        async for lines in self._read_stored(snapshot, selection, tail, formatter):
            yield lines
        for replica in self._select_replicas(selection):
            if replica.instance is None and get_display_reason(replica) and selection.version is None:
                yield [f"{replica.hostname} | ({replica.state}: {get_display_reason(replica)})"]

    async def follow(
        self, selection: OutputFilter, tail: int | None, *, timestamps: bool = False
    ) -> AsyncIterator[Lines]:
        """Yield the stored lines as `read` does, and then every new one, until `close` is called."""
        snapshot = await self._archive.take_snapshot()
        if self._is_closed:
            return

        if len(self._followers) >= MAX_FOLLOWERS:
            self._followers.pop(0).close()
        follower = _Follower(selection)
        self._followers.append(follower)
        self._archive.on_append.append(follower.offer)

        formatter = _LineFormatter(timestamps=timestamps)
        try:
            async for lines in self._read_stored(snapshot, selection, tail, formatter):
                yield lines
            async for chunks in follower.read():
                yield formatter.format(chunks)
        finally:
            if follower in self._followers:
                self._followers.remove(follower)
            self._archive.on_append.remove(follower.offer)

    async def read_log_tail(self, hostname: str, problem_age: float) -> str | None:
        """Return what a running replica has written since a problem began, as condensed by
        `extract_log_tail`, or None if its output is unavailable.

        Args:
            problem_age: The seconds since the problem was first seen. It may have begun earlier: at the
                replica's last successful heartbeat, or at its start if it has never served.
        """
        for replica in self._select_replicas(OutputFilter(hostname)):
            if (instance := replica.instance) is not None:
                silence = instance.seconds_since_heartbeat
                max_age = None if silence is None else max(problem_age, silence)
                return await read_instance_tail(instance, LOG_TAIL_TIMEOUT_SECONDS, max_age)
        return ""

    def close(self) -> None:
        """End all `follow` calls at shutdown."""
        self._is_closed = True
        for follower in self._followers:
            follower.close()

    def _select_replicas(self, selection: OutputFilter) -> list[Replica]:
        replicas = self._replica_set.select(selection.process)
        return [replica for replica in replicas if selection.hostname in (None, replica.hostname)]

    async def _read_stored(
        self,
        snapshot: ArchiveSnapshot,
        selection: OutputFilter,
        tail: int | None,
        formatter: "_LineFormatter",
    ) -> AsyncIterator[Lines]:
        if snapshot.problem:
            yield [f"(older output is missing: {snapshot.problem})"]

        try:
            if tail is not None:
                for part in self._split_by_replica(selection):
                    chunks = await self._archive.read_tail(snapshot, part, tail)
                    if selection.hostname is None and selection.process is None:
                        chunks = _drop_earlier_deployments(chunks)
                    if chunks:
                        yield formatter.format(chunks)
                return

            evicted = await self._archive.read_eviction_time(selection.process) if snapshot.last_id else 0
            if evicted > selection.since:
                yield [f"(output until {format_line_time(evicted)} may be missing, because of log-size)"]

            async for chunks in self._archive.read_all(snapshot, selection):
                yield formatter.format(chunks)
        except BackendError as error:
            yield [f"(output is missing: {error})"]

    def _split_by_replica(self, selection: OutputFilter) -> list[OutputFilter]:
        if selection.hostname is not None:
            return [selection]
        hostnames = [replica.hostname for replica in self._select_replicas(selection)]
        others = replace(selection, excluded_hostnames=frozenset(hostnames))
        return [others, *(replace(selection, hostname=hostname) for hostname in hostnames)]


class _LineFormatter:
    """Formats the output for one client.

    The commands of all deployments write under the same hostnames, and much the same lines. The output of
    each therefore gets a heading with its version and time.
    """

    def __init__(self, *, timestamps: bool) -> None:
        self._timestamps = timestamps
        self._introduced: set[OutputOrigin] = set()

    def format(self, chunks: Iterable[Chunk]) -> Lines:
        lines = []
        for chunk in chunks:
            origin = chunk.origin
            if origin.process in _DEPLOYMENT_JOBS and origin not in self._introduced:
                self._introduced.add(origin)
                time = format_line_time(chunk.lines[0].time)
                lines.append(f"{origin.hostname} | (version {origin.version}, {time})")

            for line in chunk.lines:
                time = f"{format_line_time(line.time)} " if self._timestamps else ""
                lines.append(f"{origin.hostname} | {time}{line.text}")
        return lines


def _drop_earlier_deployments(chunks: Sequence[Chunk]) -> list[Chunk]:
    """Keep the output of build, before and release commands only for the version that ran one last."""
    versions = [chunk.origin.version for chunk in chunks if chunk.origin.process in _DEPLOYMENT_JOBS]
    return [
        chunk
        for chunk in chunks
        if chunk.origin.process not in _DEPLOYMENT_JOBS or chunk.origin.version == versions[-1]
    ]
