"""Which processes of a replica get SIGTERM, when the backend or the shim stops it."""

import asyncio
import sys
from pathlib import Path

import pytest

from loadbalancer.backends.process.backend import ProcessBackend
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.instance import Instance, ReplicaIdentity
from tests.support.harness import WAIT_TIMEOUT, eventually

POOL = """
import pathlib, signal, subprocess, sys

job = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
pathlib.Path(sys.argv[1], "ready").touch()
signal.sigwait({signal.SIGTERM})
again = signal.sigtimedwait({signal.SIGTERM}, 0.2)
job.stdin.close()
pathlib.Path(sys.argv[1], "result").write_text(f"job {job.wait()}, signalled again: {again is not None}")
"""
"""A program that, like Celery, lets its child finish after SIGTERM."""


@pytest.mark.parametrize("stopper", ["backend", "shim"])
@pytest.mark.parametrize("wrapper", ["{}", "sh -c '{}; true'", """sh -c 'sh -c "{}; true"; true'"""])
async def test_children_finish_their_jobs(tmp_path: Path, wrapper: str, stopper: str) -> None:
    (tmp_path / "pool.py").write_text(POOL)
    command = wrapper.format(f"{sys.executable} -I -S {tmp_path}/pool.py {tmp_path}")
    instance = Instance(ReplicaIdentity("Server-1", 1), ServiceVersion(spec=ServiceSpec(command=command)))
    backend = ProcessBackend()
    await backend.open()
    try:
        await backend.start(instance)
        await asyncio.to_thread(eventually, (tmp_path / "ready").exists, "the program runs")
        if stopper == "backend":
            await backend.stop(instance, WAIT_TIMEOUT)
        else:
            await backend.detach_instances()
            assert await backend._supervisor.close(WAIT_TIMEOUT) == 1
    finally:
        await backend.close()
    assert (tmp_path / "result").read_text() == "job 0, signalled again: False"
