"""Copies the output of every instance to the archive, from its start until it has exited.

Each instance has a budget of bytes. When that is used up, the recorder pauses and then continues with the
newest lines, so a flood costs little CPU time, and the last lines before a crash are still kept. The backend
marks the gap.

The output of a sample's containers also goes to the load balancer's log, as that of every process does.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import suppress

from loadbalancer.backends.output_logger import OutputLogger
from loadbalancer.config.services import is_sample_or_variant
from loadbalancer.errors import BackendError
from loadbalancer.fleet.health.log_filter import HeartbeatLogFilter
from loadbalancer.fleet.model.inspector import OutputSource
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.output_feed import NANOSECONDS_PER_SECOND, OutputFeed, TimedLine
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.rules.exit_reasons import strip_log_tail
from loadbalancer.platform.logs.archive import LogArchive
from loadbalancer.platform.logs.chunks import LINE_OVERHEAD, Chunk, OutputKind, OutputOrigin, format_line_time
from loadbalancer.util.clock_and_random import WallClock
from loadbalancer.util.tasks import SupervisedTask

BURST_BYTES, BYTES_PER_SECOND = 3 * 2**20, 256 * 1024
"""How much output of one instance is recorded at once, and how much in the long run."""

MAX_EXIT_BYTES = 2**20
"""The budget for the last lines of an instance that exits during a flood."""

MIN_PAUSE_SECONDS = 1.0
"""The shortest pause after the budget is used up. Each pause leaves one gap."""

MAX_CHUNK_BYTES = 32 * 1024
"""A chunk ends with the line that reaches this size."""

BACKLOG_LINES = 10_000
"""How many lines are requested that a process wrote before the recorder started."""

EVENT_PREFIX = '{"event": '
"""The start of a sample's JSON events, which are only archived. `bookings` writes one for each request."""

CLOSE_TIMEOUT_SECONDS = 0.2
"""How long `close` waits for the lines that a backend has already read."""

_Run = tuple[OutputKind, Sequence[TimedLine]]
"""Consecutive lines of one kind."""


class BufferedFeed:
    """An `OutputFeed` for a backend that has only an `OutputSource`. A line's time is that of its arrival."""

    def __init__(self, output: OutputSource, wall_clock: WallClock) -> None:
        self._output = output
        self._wall_clock = wall_clock
        self._tail = BACKLOG_LINES

    async def read(self, _after: int, /) -> AsyncIterator[Sequence[TimedLine]]:
        tail, self._tail = self._tail, 0  # A restarted task must not record the backlog again.
        async for lines in self._output(tail, True):
            now = int(self._wall_clock() * NANOSECONDS_PER_SECOND)
            yield [TimedLine(now, line) for line in lines]

    def skip_backlog(self) -> None:
        """Do nothing, because the source drops what is not read in time."""


class LogRecorder:
    """Runs a task for each instance whose output is being recorded. As a `ReplicaObserver`, it also notes in
    the output why an instance has failed.
    """

    def __init__(self, archive: LogArchive, wall_clock: WallClock) -> None:
        self._archive = archive
        self._wall_clock = wall_clock
        self._tasks: dict[Instance, SupervisedTask] = {}
        self._is_closing = False

    def record_replica(self, instance: Instance) -> None:
        """Record the output of a replica's instance, which has been started or adopted."""
        identity = instance.identity
        self.record(instance, identity.process, instance.incarnation[:24])

    def on_replica_event(self, event: str, replica: Replica, reason: str | None = None) -> None:
        """Add a line to the output of a replica that has gone down. A killed program writes none itself."""
        if event != "down" or reason is None:
            return
        failed = next(
            (instance for instance in replica.instances if instance.failure is replica.failure), None
        )
        if failed is None or failed.origin is not None:  # An external server has no output.
            return

        now = int(self._wall_clock() * NANOSECONDS_PER_SECOND)
        line = TimedLine(now, f"(went down at {format_line_time(now)}: {strip_log_tail(reason)})")
        # The name is not the instance's, because `read_position` would take this line for its last one.
        origin = OutputOrigin(replica.hostname, replica.identity.process, failed.version.number, "")
        chunk = Chunk(origin, [line])

        # The last lines of a program that has exited may still be on their way, and belong before this one.
        if failed.exited.done() and failed in self._tasks:
            self._tasks[failed].finished.add_done_callback(lambda _: self._archive.append(chunk))
        else:
            self._archive.append(chunk)

    def record(self, instance: Instance, process: str, name: str) -> None:
        """Record the output of a running instance. See `OutputOrigin` for `process` and `name`."""
        if instance.handle is None or instance in self._tasks or self._is_closing:
            return
        origin = OutputOrigin(instance.identity.hostname, process, instance.version.number, name)
        feed = instance.handle.feed or BufferedFeed(instance.output, self._wall_clock)
        task = SupervisedTask(lambda: self._copy(instance, origin, feed), f"log of {origin.hostname}")
        task.finished.add_done_callback(lambda _: self._tasks.pop(instance))
        self._tasks[instance] = task
        instance.set_output_recorded(task.finished)
        task.start()

    async def close(self) -> None:
        """Stop recording. Close the backend first, so that no line is read and then left unrecorded."""
        self._is_closing = True
        if tasks := [*self._tasks.values()]:
            await asyncio.wait([task.finished for task in tasks], timeout=CLOSE_TIMEOUT_SECONDS)
        for task in tasks:
            await task.stop()

    async def _copy(self, instance: Instance, origin: OutputOrigin, feed: OutputFeed) -> None:
        clock = asyncio.get_running_loop().time
        position = 0
        if not isinstance(feed, BufferedFeed):
            with suppress(BackendError):  # The writer reports it. Repeating lines is better than losing them.
                position = await self._archive.read_position(origin.instance)

        classifier = _LineClassifier(instance)
        logger = OutputLogger(origin.hostname) if _is_sample_container(instance) else None
        budget: float = BURST_BYTES
        updated_at = clock()
        async for lines in feed.read(position):
            budget = min(budget + (clock() - updated_at) * BYTES_PER_SECOND, BURST_BYTES)
            updated_at = clock()

            for chunk in _group(origin, classifier.classify(lines)):
                self._write(chunk, logger)
                budget -= chunk.size

            # A replica that has used up its budget is not read for a while, and its backlog is then skipped.
            if budget < 0:
                await asyncio.wait({instance.exited}, timeout=MIN_PAUSE_SECONDS - budget / BYTES_PER_SECOND)
                feed.skip_backlog()
                if instance.exited.done():
                    budget = MAX_EXIT_BYTES

        for chunk in _group(origin, classifier.finish()):
            self._write(chunk, logger)

    def _write(self, chunk: Chunk, logger: OutputLogger | None) -> None:
        if logger is not None and chunk.kind is OutputKind.REGULAR:
            logger.write([line.text for line in chunk.lines if not line.text.startswith(EVENT_PREFIX)])
        self._archive.append(chunk)


def _is_sample_container(instance: Instance) -> bool:
    """Return whether a replica runs a sample's image. The job runner logs the output of jobs itself."""
    spec = instance.version.spec
    return bool(spec.image) and is_sample_or_variant(spec) and not instance.identity.is_job


class _LineClassifier:
    """Tells the kind of each line of one instance."""

    def __init__(self, instance: Instance) -> None:
        self._kind = OutputKind.PRIVATE if instance.is_output_private else OutputKind.REGULAR
        self._filter = (
            None if instance.identity.is_job else HeartbeatLogFilter(instance.version.spec.heartbeat_path)
        )
        self._last_time = 0

    def classify(self, lines: Sequence[TimedLine]) -> Iterator[_Run]:
        """Yield the lines in their order, in runs of one kind."""
        if not lines:
            return
        self._last_time = lines[-1].time

        if self._filter is None or self._filter.are_all_regular([line.text for line in lines]):
            yield self._kind, lines
        elif len(lines) > 1:
            # Heartbeats are rare among many lines, so halving finds them with few checks.
            middle = len(lines) // 2
            yield from self.classify(lines[:middle])
            yield from self.classify(lines[middle:])
        else:
            yield from self._classify_line(self._filter, lines[0])

    def finish(self) -> list[_Run]:
        """Return the last line if the filter has held it back. An empty line makes the filter release it."""
        return [*self.classify([TimedLine(self._last_time, "")])][:-1]

    def _classify_line(self, heartbeat_filter: HeartbeatLogFilter, line: TimedLine) -> Iterator[_Run]:
        regular, heartbeats = heartbeat_filter.partition([line.text])
        for text in regular:
            yield self._kind, [TimedLine(line.time, text)]
        for text in heartbeats:
            yield OutputKind.HEARTBEAT, [TimedLine(line.time, text)]


def _group(origin: OutputOrigin, runs: Iterable[_Run]) -> Iterator[Chunk]:
    """Join consecutive lines of one kind into chunks."""
    collected: list[TimedLine] = []
    collected_kind = OutputKind.REGULAR
    size = 0
    for kind, lines in runs:
        for line in lines:
            if collected and (kind is not collected_kind or size >= MAX_CHUNK_BYTES):
                yield Chunk(origin, collected, collected_kind)
                collected = []
                size = 0
            collected.append(line)
            collected_kind = kind
            size += len(line.text) + LINE_OVERHEAD
    if collected:
        yield Chunk(origin, collected, collected_kind)
