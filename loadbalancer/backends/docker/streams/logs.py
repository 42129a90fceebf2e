"""Reads the logs of a container or a Swarm task from the engine, line by line."""

from collections.abc import AsyncIterator, Callable
from typing import Any

from aiodocker.containers import DockerContainer

from loadbalancer.backends.docker.client import engine_call, ignore_not_found
from loadbalancer.fleet.model.inspector import Lines, OutputSource
from loadbalancer.fleet.rules.exit_reasons import mask_exec_failure
from loadbalancer.util.clock_and_random import wall_time

MAX_LINE_CHARS = 64 * 1024
"""An unterminated line, such as a progress bar, is split after this many characters."""


def build_since_filter(max_age: float | None) -> dict[str, Any]:
    """Return the parameters of a log request that omit the lines older than `max_age` seconds, if given."""
    return {} if max_age is None else {"since": f"{wall_time() - max_age:.3f}"}


def make_container_output(container: DockerContainer, max_age: float | None = None) -> OutputSource:
    """Return an `OutputSource` for a container's logs. A removed container has empty output. With `max_age`,
    it omits the lines that are older than that many seconds.
    """
    since = build_since_filter(max_age)

    async def read_chunks(tail: int, follow: bool) -> AsyncIterator[str]:
        if follow:
            async for chunk in container.log(stdout=True, stderr=True, tail=tail, follow=True, **since):
                yield chunk
        else:
            chunks: list[str] = []
            async with engine_call("read the output of a replica"):
                with ignore_not_found():
                    chunks = await container.log(stdout=True, stderr=True, tail=tail, **since)
            for chunk in chunks:
                yield chunk

    return make_line_reader(read_chunks)


def make_line_reader(read_chunks: Callable[[int, bool], AsyncIterator[str]]) -> OutputSource:
    """Return an `OutputSource` that reassembles chunks into lines.

    Args:
        read_chunks: Takes the arguments of `OutputSource` and yields raw chunks, which may end mid-line.
    """

    async def read(tail: int, follow: bool) -> AsyncIterator[Lines]:
        partial_line = ""
        # A timeout would also count the time that the consumer takes. The read stops when the consumer
        # leaves.
        async with engine_call("read the output of a replica", timeout=None):
            with ignore_not_found():
                async for text in read_chunks(tail, follow):
                    *lines, partial_line = (partial_line + text).split("\n")
                    if len(partial_line) > MAX_LINE_CHARS:
                        lines, partial_line = [*lines, partial_line], ""
                    if lines:
                        yield [mask_exec_failure(line.rstrip("\r")) for line in lines]
        if partial_line:
            yield [partial_line]

    return read
