"""The output of `run` is restored exactly from a task's log, or the job fails."""

import asyncio
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from loadbalancer.backends.swarm.task_streams import LINE_PART_BYTES, TaskStreams
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.job_streams import STDERR, STDOUT
from loadbalancer.fleet.rules.exit_reasons import describe_exit
from loadbalancer.fleet.rules.reason_codes import Reason

PART = b"x" * LINE_PART_BYTES
OLD_ENGINE, NEW_ENGINE = "20.10.24", "28.0.1"


def frames(*texts: bytes, stream: int = STDOUT) -> bytes:
    stamped = [b"2026-01-01T00:00:00.000000000Z " + text for text in texts]
    return b"".join(struct.pack(">BxxxL", stream, len(text)) + text for text in stamped)


async def relay(followed: bytes, final: bytes, engine: str) -> tuple[dict[int, bytes], int | None]:
    """Return the output and the exit status of a task that exits with 0 once `followed` has been read."""

    @asynccontextmanager
    async def query(path: str, params: dict[str, str]) -> AsyncIterator[SimpleNamespace]:
        rest = followed if params["follow"] == "1" else final

        async def read(size: int) -> bytes:
            nonlocal rest
            data, rest = rest[:999], rest[999:]
            if not data and params["follow"] == "1":
                streams.task_exited.set_result(describe_exit(0))
                await asyncio.Event().wait()
            return data

        yield SimpleNamespace(content=SimpleNamespace(read=read))

    docker: Any = SimpleNamespace(_query=query)
    instance = Instance(ReplicaIdentity("run-1", 0))
    streams = TaskStreams(docker, instance, "task", engine)
    streams.open()
    output = {STDOUT: b"", STDERR: b""}
    while (chunk := await streams.read()) is not None:
        output[chunk[0]] += chunk[1]
    await streams.close()
    return output, Reason.from_source(instance.exited.result()).exit_status


@pytest.mark.parametrize("followed_bytes", [0, 50, 20_000, 10**6])
@pytest.mark.parametrize(
    ("engine", "texts", "expected"),
    [
        (OLD_ENGINE, [b"a b\r\n", b"\n", b"\xff\x00"], b"a b\r\n\n\xff\x00"),
        (OLD_ENGINE, [PART, PART, b"y", b"z\n"], PART + PART + b"y\nz\n"),
        (OLD_ENGINE, [PART, b"", PART[1:] + b"\n", b"z"], PART + b"\n" + PART[1:] + b"\nz"),
        (NEW_ENGINE, [PART, b"y\n", PART, b"z"], PART + b"y\n" + PART + b"z"),
    ],
    ids=["binary", "long line", "line of exactly one part", "new engine"],
)
async def test_output_is_exact(engine: str, texts: list[bytes], expected: bytes, followed_bytes: int) -> None:
    log = frames(texts[0]) + frames(b"warning\n", stream=STDERR) + frames(*texts[1:])
    assert await relay(log[:followed_bytes], log, engine) == ({STDOUT: expected, STDERR: b"warning\n"}, 0)


@pytest.mark.parametrize(
    ("followed", "final"),
    [
        (frames(b"1\n", b"3\n"), frames(b"1\n", b"2\n", b"3\n")),
        (frames(b"1\n", b"2\n"), frames(b"1\n")),
        (b"", frames(b"1\n", b"2\n")[:-1]),
        (b"", frames(b"1\n") + frames(b"incomplete log stream", stream=3)),
        (b"", frames(PART, b"y")),
    ],
    ids=["gap", "shorter log", "cut frame", "engine error", "unknown last newline"],
)
async def test_doubtful_output_has_no_exit_status(followed: bytes, final: bytes) -> None:
    _, exit_status = await relay(followed, final, OLD_ENGINE)
    assert exit_status is None
