"""Which processes of a replica get SIGTERM, when the backend or the shim stops it."""

import asyncio
import sys
from pathlib import Path
from unittest import mock

import pytest

from loadbalancer.backends.process.backend import ProcessBackend
from loadbalancer.backends.procfs import is_group_alive
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from tests.support.harness import WAIT_TIMEOUT, eventually

POOL = """
import pathlib, signal, subprocess, sys

job = subprocess.Popen(["cat"], stdin=subprocess.PIPE, process_group=0 if sys.argv[2] == "own" else None)
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
pathlib.Path(sys.argv[1], "ready").touch()
signal.sigwait({signal.SIGTERM})
again = signal.sigtimedwait({signal.SIGTERM}, 0.2)
job.stdin.close()
pathlib.Path(sys.argv[1], "result").write_text(f"job {job.wait()}, signalled again: {again is not None}")
"""
"""A program that, like Celery, lets its child finish after SIGTERM."""

FORKING_WORKER = """
import pathlib, signal, subprocess, sys

signal.signal(signal.SIGTERM, signal.SIG_IGN)
job = subprocess.Popen(["sleep", "120"], process_group=0)
signal.signal(signal.SIGTERM, getattr(signal, sys.argv[2]))
pathlib.Path(sys.argv[1], "job").write_text(str(job.pid))
pathlib.Path(sys.argv[1], "ready").touch()
job.wait()
"""
"""A program that, like RQ, runs its job in another process group. The job ignores SIGTERM."""

OWN_GROUP = f"{sys.executable} -I -S -c 'import subprocess as s, sys; s.run(sys.argv[1:], process_group=0)'"
"""A wrapper that, like `timeout` in a script, puts its program into another process group."""


@pytest.mark.parametrize("stopper", ["backend", "shim"])
@pytest.mark.parametrize("job_group", ["same", "own"])
@pytest.mark.parametrize(
    "wrapper",
    ["{}", "sh -c '{}; true'", """sh -c 'sh -c "{}; true"; true'""", OWN_GROUP + " {}"],
    ids=["none", "shell", "two-shells", "own-group"],
)
async def test_children_finish_their_jobs(tmp_path: Path, wrapper: str, job_group: str, stopper: str) -> None:
    (tmp_path / "pool.py").write_text(POOL)
    command = wrapper.format(f"{sys.executable} -I -S {tmp_path}/pool.py {tmp_path} {job_group}")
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


@pytest.mark.parametrize("stopper", ["backend", "shim"])
@pytest.mark.parametrize("handler", ["SIG_IGN", "SIG_DFL"])
async def test_job_in_another_group_is_killed(tmp_path: Path, handler: str, stopper: str) -> None:
    (tmp_path / "worker.py").write_text(FORKING_WORKER)
    command = f"{sys.executable} -I -S {tmp_path}/worker.py {tmp_path} {handler}"
    instance = Instance(ReplicaIdentity("Server-1", 1), ServiceVersion(spec=ServiceSpec(command=command)))
    backend = ProcessBackend()
    await backend.open()
    try:
        await backend.start(instance)
        await asyncio.to_thread(eventually, (tmp_path / "ready").exists, "the program runs")
        if stopper == "backend":
            with mock.patch.object(Instance, "log_stop_timeout") as report_kill:
                await backend.stop(instance, 0.3)
            report_kill.assert_called_once()
        else:
            await backend.detach_instances()
            await backend._supervisor.close(0.3)
    finally:
        await backend.close()

    job = int((tmp_path / "job").read_text())
    eventually(lambda: not is_group_alive(job), "the job has ended")
