"""The pre-deploy command (`--before`) with the process backend."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.process.backend import ProcessBackend
from loadbalancer.backends.procfs import is_group_alive
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from loadbalancer.platform.jobs.runner import Job, JobKind, JobRequest, JobRunner, JobStatus
from loadbalancer.util.clock_and_random import wall_time
from tests.support.deployments import run_cli
from tests.support.harness import (
    WAIT_TIMEOUT,
    LoadBalancer,
    eventually,
    free_port,
    replica_command,
    wait_until,
)

PRINT_AND_EXIT = "sh -c 'echo applying $A in $SERVER_VERSION; exit $B'"


async def test_command_gets_replica_environment_and_graceful_stop() -> None:
    backend = ProcessBackend()
    await backend.open()
    runner = JobRunner(backend, wall_time)
    version = ServiceVersion(number=4, spec=ServiceSpec(env=(("A", "x"), ("B", "3"))))

    def start(command: str) -> Job:
        return runner.start(JobRequest(JobKind.BEFORE, command), version, 20)

    async def has_begun() -> bool:
        return bool(job.output.lines)

    try:
        job = start("sh -c 'echo $A $PORT | cut -c 1-3'")
        assert ((await job.wait()).status, job.output.read(0)) == (JobStatus.SUCCEEDED, ["x 2"])
        job = start(PRINT_AND_EXIT)
        result = await job.wait()
        assert (result.reason.code, result.exit_status) == (ReasonCode.EXITED, 3)
        assert job.output.read(0) == ["applying x in 4"]
        job = start("sh -c 'trap \"echo undone; exit\" TERM; echo begun; while :; do sleep 0.01; done'")
        await wait_until(has_begun)
        job.cancel()
        assert (await job.wait()).status is JobStatus.CANCELLED
        assert (job.output.lines[0], job.output.lines[-1]) == ("begun", "undone")
        assert "no-such-program" in str((await start("no-such-program").wait()).error)
        assert not backend._processes
    finally:
        await backend.close()


def test_deploy_shows_failure_output_and_waits_in_line() -> None:
    with LoadBalancer("--env", "A=1", "--env", "B=0", replicas=1) as lb:
        before = lb.pid("Server-1")
        failed = run_cli(lb, "deploy", "--env", "B=7", "--before", PRINT_AND_EXIT)
        assert failed.returncode == 1
        assert "--before" in failed.stderr.partition("\n    applying")[0], "the progress names the step"
        assert "\n    applying 1 in 2\n" in failed.stderr
        assert re.search(r"--before.*\b7\b", failed.stderr)
        assert lb.pid("Server-1") == before

        assert lb.call("POST", "/lb/deploy", {"bake": 60}).status == 202
        arguments = (
            "deploy",
            "--wait",
            "--bake",
            "0",
            "--before",
            PRINT_AND_EXIT,
            "--url",
            f"http://127.0.0.1:{lb.port}",
        )
        argv = [sys.executable, "-m", "loadbalancer", *arguments]
        with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as waiting:
            assert waiting.stderr is not None
            assert re.findall(r"\d+", waiting.stderr.readline())[0] == "3", "it names the version in progress"
            assert lb.call("DELETE", "/lb/deploy").status == 202
            stdout, _ = waiting.communicate(timeout=WAIT_TIMEOUT)
        assert (waiting.returncode, re.findall(r"\d+", stdout)[0]) == (0, "4")
        deployment = lb.call("GET", "/lb/deploy").json["message"]
        assert (deployment["id"], deployment["state"], lb.state()["Server-1"]["version"]) == (3, "done", 4)


def test_serve_exits_if_command_fails() -> None:
    arguments = (
        "serve",
        "--port",
        str(free_port()),
        "--command",
        replica_command("plain"),
        "--before",
        "sh -c 'echo locked; exit 1'",
    )
    result = subprocess.run(
        [sys.executable, "-m", "loadbalancer", *arguments], capture_output=True, text=True
    )
    assert result.returncode == 1
    assert re.search(r"--before.*\b1\b.*locked", result.stderr.splitlines()[-1])
    assert LogCode.REPLICA_STARTING not in result.stderr


@pytest.mark.parametrize(("then", "grace"), [("exit", "600"), (":", "7")], ids=["it ends", "it goes on"])
def test_command_gets_grace_period_after_kill(tmp_path: Path, then: str, grace: str) -> None:
    undone = tmp_path / "undone"
    script = f'trap "echo undoing; sleep 0.1; touch {undone}; {then}" TERM; echo $$; '
    script += "for _ in $(seq 600); do sleep 0.1; done"
    with LoadBalancer("--stop-timeout", grace, replicas=1) as lb:
        assert lb.call("POST", "/lb/deploy", {"before": f"sh -c '{script}'"}).status == 202
        group = int(lb.wait_for(LogCode.REPLICA_OUTPUT, replica="before")["line"])
        lb.kill()
        eventually(lambda: not is_group_alive(group), "the command has ended")
    assert undone.exists()
