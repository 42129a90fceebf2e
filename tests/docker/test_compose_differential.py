"""The same commands on a plain Compose project and on one with a load balancer.

After each step, ours must respond at every address and have every file that the plain project has. The one
exception is a container's own file system when `up` takes it over, and the plan must then say so.
A `rollback` does nothing to the plain project, so the `up` after it must end at the files' version.

With `TEST_RESTART_ENGINE=1`, a reboot really restarts the engine. Set it only for an engine that you have
started for this test.
"""

import json
import os
import random
import re
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.client.containers import SERVICE_LABEL, build_container_url
from tests.support.docker.probe_project import WAIT_SECONDS, ProbeProject
from tests.support.harness import eventually, free_port

STEPS = (
    *("edit, up", "up", "restart", "stop, start", "stop, prune volumes, start", "crash", "prune", "reboot"),
    *("run --rm -T cli", "run --rm -T --no-deps cli", "up -d web", "up -d jobs", "up -d runner", "down, up"),
    *("restart web", "restart jobs", "stop jobs, up", "stop jobs, prune, up", "stop, up"),
    *("stop jobs, edit, up", "hostname, edit, up"),
    *(f"up, edit, up, rollback, {then}up" for then in ("", "down, ", "restart, ", "stop, ", "up -d web, ")),
    *(f"check {kind}, edit, up" for kind in ("passing", "broken", "by name")),
    "check failing later, edit, up, degrade",
)
"""Each step is a list of commands, after which the whole project runs."""

HEALTH_CHECKS = {
    "check passing": "true",
    "check broken": "a-missing-program",
    "check failing later": "test ! -e /tmp/degraded",
    "check by name": r"exec 3<>/dev/tcp/web/8000; printf 'GET / HTTP/1.0\r\n\r\n' >&3; grep -q ' 200 ' <&3",
}

STEPS_PER_SEQUENCE = 5

PRUNE_LOCK = threading.Lock()
"""The engine refuses a prune while another one runs."""

UP = ("up", "web", "--worker", "jobs")


@pytest.fixture
def ours(own_image: None, tmp_path: Path) -> Iterator[ProbeProject]:
    project = ProbeProject(tmp_path)
    yield project
    for id in project.list_containers("--all", f"--filter=label={SERVICE_LABEL}"):
        subprocess.run(["docker", "logs", "--tail=60", id])  # pytest shows this after a failure.
    project.remove()


@pytest.fixture
def plain(tmp_path: Path) -> Iterator[ProbeProject]:
    project = ProbeProject(tmp_path)
    yield project
    project.remove()


def run_step(
    project: ProbeProject, step: str, up: Callable[[], object], roll_back: Callable[[], object]
) -> None:
    for command in step.split(", "):
        match command:
            case "up":
                up()
            case "rollback":
                roll_back()
            case "hostname":
                project.extend_web(hostname="node1")
            case check if check in HEALTH_CHECKS:
                test = ["CMD", "bash", "-c", HEALTH_CHECKS[check]]
                project.extend_web(healthcheck={"test": test, "interval": "2s", "retries": 1})
            case "degrade":
                degrade(project)
            case "edit":
                project.set_release(str(int(project.release) + 1))
            case "crash":
                for service in ("web", "jobs"):
                    project.call(f"{service}:5679", "POST", "/exit")
            case "prune":
                label = f"com.docker.compose.project={project.name}"
                with PRUNE_LOCK:
                    docker("container", "prune", "--force", f"--filter=label={label}")
                project.prune_volumes()
            case "prune volumes":
                project.prune_volumes()
            case "reboot":
                with_restart_policy = project.list_containers(
                    "--filter=label=com.docker.compose.oneoff=False"
                )

                # The load balancer goes first, because it must not see the others exit. Both lists are
                # made beforehand, because the engine lists a killed container for a moment longer.
                balancers = project.list_containers(f"--filter=label={SERVICE_LABEL}")
                others = [id for id in project.list_containers() if id not in balancers]
                for id in balancers:
                    docker("kill", id)
                docker("kill", *others)

                docker("start", *with_restart_policy)
            case _:
                project.compose(*command.split())


def degrade(project: ProbeProject) -> None:
    """Make the web service's health check fail, and wait until that has been noticed."""
    project.wait_for_addresses(project.release)
    project.call("web:5679", "POST", "/degrade")
    eventually(
        lambda: bool(project.list_containers("--filter=health=unhealthy")), "the check fails", WAIT_SECONDS
    )
    if has_load_balancer(project):
        wait_for_problem(project, "web-1")


def roll_back(project: ProbeProject) -> None:
    project.loadbalancer("rollback", "--yes")
    project.wait_for_addresses(str(int(project.release) - 1))


def restart_engine(projects: Sequence[ProbeProject]) -> None:
    own = {id for project in projects for id in project.list_containers()}
    assert {*docker("ps", "--quiet").split()} == own, "somebody else is using this engine"
    pid_file = Path("/run/docker.pid")
    pid = int(pid_file.read_text())
    argv = Path(f"/proc/{pid}/cmdline").read_text().split("\0")[:-1]
    os.kill(pid, signal.SIGTERM)
    eventually(lambda: not pid_file.exists(), "the engine has stopped", WAIT_SECONDS)
    subprocess.run(["setsid", "--fork", *argv], cwd="/", stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    eventually(
        lambda: subprocess.run(["docker", "ps"], capture_output=True).returncode == 0,
        "the engine has started",
        WAIT_SECONDS,
    )


def has_load_balancer(project: ProbeProject) -> bool:
    return bool(project.list_containers(f"--filter=label={SERVICE_LABEL}"))


def compare(plain: ProbeProject, ours: ProbeProject, steps: Sequence[str]) -> None:
    excused: set[str] = set()
    expected: set[str] = set()
    output: list[str] = []
    for number, step in enumerate(("up", *steps)):
        print(f"step {number}: {step}")
        had_load_balancer = has_load_balancer(ours)
        output.clear()
        if step == "reboot" and os.environ.get("TEST_RESTART_ENGINE") == "1":
            restart_engine([plain, ours])
        else:
            with ThreadPoolExecutor(1) as executor:
                reference = executor.submit(
                    run_step, plain, step, lambda: plain.compose("up", "--detach"), lambda: None
                )
                run_step(
                    ours,
                    step,
                    lambda: output.append(ours.loadbalancer(*UP, "--yes")),
                    lambda: roll_back(ours),
                )
                reference.result()
        if has_load_balancer(ours) != had_load_balancer:
            assert step in ("run --rm -T cli", "up -d web") or "up" in step.split(", ")
        announced = re.findall(r"(web|jobs): .* would lose: /files/container/", "".join(output))
        for service in () if had_load_balancer else announced:
            # A worker stays, unless it is edited, or a prune has deleted the record of its version.
            is_replaced = service == "web" or "edit" in step.split(", ")
            assert is_replaced or any("prune" in earlier for earlier in steps[:number])
            excused |= {file for file in expected if file.startswith(f"{service}/container/")}
        for project in (plain, ours):
            project.wait_for_addresses(project.release)
            assert project.get_release() == project.release
            if hostname := project.web_keys.get("hostname"):
                assert project.call("web:8000")["hostname"] == hostname
            assert len(project.list_containers("--filter=label=com.docker.compose.service=jobs")) == 1
        expected = plain.add_files(str(number))
        assert expected - excused - ours.add_files(str(number)) == set()


def test_containers_survive_restarts(plain: ProbeProject, ours: ProbeProject) -> None:
    compare(plain, ours, ["restart", "up -d jobs", "stop, prune volumes, start", "crash", "reboot"])

    with ours.recording_creations() as created:
        ours.loadbalancer("up")
    assert created == []

    assert ours.compose("exec", "-T", "jobs", "printenv", "RELEASE").strip() == "1"
    assert "release 1 has started" in ours.compose("logs", "jobs")
    ours.compose("down", "--volumes", "--remove-orphans")
    assert ours.list_containers("--all") == []
    assert docker("volume", "ls", "--quiet", f"--filter=name={ours.name}_web") == ""


@pytest.mark.long  # `test_compose_healthcheck.py` also deploys with a failing check.
def test_health_checks_and_a_rollback_leave_the_files_version_serving(
    plain: ProbeProject, ours: ProbeProject
) -> None:
    for project in (plain, ours):
        project.extend_web(hostname="node1")
        run_step(project, "check passing", lambda: None, lambda: None)
    steps = ["check failing later, edit, up, degrade", "check broken, edit, up"]
    compare(plain, ours, [*steps, "check by name, edit, up, rollback, down, up"])


@pytest.mark.long
def test_data_and_versions_survive_when_compose_replaces_the_load_balancer(
    plain: ProbeProject, ours: ProbeProject
) -> None:
    compare(plain, ours, ["run --rm -T cli", "edit, up"])
    # The replica, Compose's container, and the new version: the old one does not run on newer data.
    assert (ours.directory / "web/starts").read_text().split() == ["1", "1", "2"]

    ours.loadbalancer("rollback", "--yes")
    ours.wait_for_addresses("1")
    assert ours.get_release() == "1"

    ours.compose("stop", "jobs")
    wait_for_problem(ours, "web-jobs-1")
    assert ours.call("jobs:5679") == {}
    ours.compose("up", "--detach", "jobs")  # The files describe release 2, so Compose replaces the worker.
    wait_for_problem(ours, f"{ours.name}-jobs-1")
    assert len(ours.list_containers("--filter=label=com.docker.compose.service=jobs")) == 1

    settings = {"host": "localhost", "tls-local": True, "port": free_port(), "http-port": 0}
    ours.write("compose.override.yaml", json.dumps({"x-loadbalancer": settings}))
    ours.loadbalancer("up")
    ours.wait_for_addresses("2")
    assert {"web/anonymous/0", "jobs/anonymous/0"} <= ours.add_files("last")


@pytest.mark.long
def test_a_change_of_a_worker_loses_no_data_unannounced(ours: ProbeProject) -> None:
    ours.loadbalancer(*UP)
    ours.wait_for_addresses("1")
    files = ours.add_files("rows.db")
    ours.loadbalancer("up")
    ours.write("compose.override.yaml", "x-loadbalancer: {start-timeout: 99}")
    ours.loadbalancer("up")
    ours.write("compose.override.yaml", "x-loadbalancer: {heartbeat-path: /health}")
    assert "would lose: /files/container/rows.db" in ours.loadbalancer("up", status=1)
    (ours.directory / "compose.override.yaml").unlink()
    ours.write("secrets.env", "SECRET=other\n")
    assert "would lose: /files/container/rows.db" in ours.loadbalancer("up", status=1)

    remedy = "up --detach --no-deps --force-recreate jobs"
    assert remedy in ours.loadbalancer("up", "--worker", "", status=1)
    assert ours.add_files("rows.db") == files
    ours.compose(*remedy.split())
    ours.loadbalancer("up", "--worker", "", "--yes")
    assert "jobs/anonymous/rows.db" in ours.add_files("last")

    assert f"{ours.name}-jobs-1" in ours.loadbalancer("rollback", "--yes", status=1)


@pytest.mark.long
def test_up_leads_back_to_the_data_of_a_stopped_replica(ours: ProbeProject) -> None:
    ours.loadbalancer(*UP)
    ours.wait_for_addresses("1")
    ours.add_files("first")
    ours.compose("stop", "web")
    ours.compose("run", "--rm", "-T", "cli")

    remedy = f"rm --force {ours.name}-web-1"
    assert remedy in ours.loadbalancer("up", status=1)
    docker(*remedy.split())
    assert "would lose" not in ours.loadbalancer("up")
    assert {"web/anonymous/first", "web/container/first"} <= ours.add_files("last")


@pytest.mark.long
def test_fewer_replicas_in_a_new_version_keep_the_data_of_the_first(ours: ProbeProject) -> None:
    ours.loadbalancer(*UP)
    ours.wait_for_addresses("1")
    ours.add_files("first")
    ours.write("compose.override.yaml", "x-loadbalancer: {replicas: 2}")
    ours.loadbalancer("up")
    (ours.directory / "compose.override.yaml").unlink()
    ours.set_release("2")
    ours.loadbalancer("up")
    ours.wait_for_addresses("2")
    assert "web/anonymous/first" in ours.add_files("last")

    ours.compose("up", "--detach", "web")
    assert "Compose still runs web itself" in ours.loadbalancer("down", "--yes", "web")


def wait_for_problem(project: ProbeProject, container: str) -> None:
    def is_reported() -> bool:
        with AdminClient(build_container_url(f"{project.name}-web-1")) as client:
            return any(container in problem["trouble"] for problem in client.get_status()["problems"])

    eventually(is_reported, f"the status names {container}", WAIT_SECONDS)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(30))
def test_random_sequence(plain: ProbeProject, ours: ProbeProject, seed: int) -> None:
    compare(plain, ours, random.Random(seed).sample(STEPS, STEPS_PER_SEQUENCE))
