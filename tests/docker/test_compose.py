"""The whole system with containers, as `docker compose up` starts it.

Its replicas have the names that users get. The tests share one project: each finds three replicas and leaves
three.
"""

import json
import subprocess
from collections.abc import Iterator

import pytest

from analysis.harness.docker_cli import docker, remove_fleet_state
from loadbalancer.backends.docker.containers.log_limits import DEFAULT_LOG_LIMITS
from tests.support import tutorial
from tests.support.docker.engine import ROOT, list_containers, list_set_aside
from tests.support.docker.project import ComposeProject
from tests.support.harness import eventually
from tests.support.readme import (
    check_benchmark,
    find_benchmark_options,
    find_commands,
    find_examples,
    run_console_examples,
)

pytestmark = pytest.mark.usefixtures("images")

NAMES = ("Server-1", "Server-2", "Server-3")


def remove_leftovers() -> None:
    """Remove the ended containers of a test run that was killed: they hold the names."""
    found = docker(
        *(
            "ps",
            "--all",
            "--filter",
            "name=^Server-",
            "--filter",
            "status=exited",
            "--filter",
            "status=created",
        ),
        *("--format", '{{.ID}} {{.Label "loadbalancer.fleet"}}'),
    )
    rows = [line.split(maxsplit=1) for line in found.splitlines()]
    if ours := [row[0] for row in rows if row[1:] and row[1].startswith(("test-", "lbtest"))]:
        docker("rm", "--force", *ours)


@pytest.fixture(scope="module")
def project(images: None) -> Iterator[ComposeProject]:
    remove_leftovers()
    with ComposeProject() as running:
        running.wait_until_up(*NAMES)
        yield running


def collect_greetings(project: ComposeProject, requests: int = 60) -> set[str]:
    return {project.call("GET", "/home").json["message"] for _ in range(requests)}


@pytest.mark.long  # `tests/e2e/core` runs the coursework preset with processes.
def test_each_variant_has_its_own_state() -> None:
    coursework = ("--env-file", str(ROOT / "server/coursework/fleet.env"))

    with ComposeProject() as project:
        try:
            project.wait_until_up(*NAMES)
            assert project.call("DELETE", "/rm", {"n": 2}).status == 200

            # Without `down`, Compose replaces the load balancer, which must not leave its replicas behind.
            project.run(*coursework, "up", "--detach")
            project.wait_until_up(*NAMES)
            greeting = project.call("GET", "/home").json["message"]
            assert greeting in {f"Hello from Server: {number}" for number in (1, 2, 3)}
            assert list_containers(project.fleet) == []

            project.run("up", "--detach")
            project.wait_until_up("Server-1")
            assert project.call("GET", "/home").json["message"] == "Hello from Server: Server-1"
        finally:
            project.run("down")
            remove_fleet_state(f"{project.name}-coursework")


@pytest.mark.parametrize("kills_replicas", [True, False], ids=["second-ctrl-c", "load-balancer-killed"])
def test_down_cleans_up_after_a_forced_stop(kills_replicas: bool) -> None:
    with ComposeProject() as project:
        project.wait_until_up(*NAMES)
        kill = ("kill",) if kills_replicas else ("kill", "lb")

        project.run(*kill)
        assert "orphan" not in project.run("up", "--detach", includes_stderr=True)
        project.wait_until_up(*NAMES)

        project.run(*kill)
        assert list_containers(project.fleet)
        project.run("down", "--volumes", "--remove-orphans")
        assert list_containers(project.fleet) == []


@pytest.mark.long  # `tests/e2e/core` runs the tutorial with processes.
def test_first_tutorial_with_an_image(tmp_path) -> None:
    build, start = find_commands("docker build", tutorial.PAGE)
    kill, benchmark, clean = find_commands("docker kill", tutorial.PAGE)
    variables = dict(word.split("=") for word in start.removesuffix("docker compose up").split())

    tutorial.save_application(tmp_path / "hello")
    (tmp_path / "hello/Dockerfile").write_text(find_examples("dockerfile", "docs/getting-started.md")[0])

    # The engine may have a reader's own `hello`.
    image = variables["LB_IMAGE"] = f"lbtest-{variables['LB_IMAGE']}"
    arguments = build.replace("--tag ", "--tag lbtest-").split()[1:]
    docker(*(argument.replace("~", str(tmp_path)) for argument in arguments))

    with ComposeProject(**variables) as project:
        try:
            killed = project.wait_until_up(*NAMES)["Server-1"]
            tutorial.check_console_steps(project.port)

            assert docker("inspect", "--format", "{{.Id}}", "Server-1").strip() == killed
            docker(*kill.split()[1:])
            eventually(lambda: project.state()["Server-1"]["restarts"] == 1, "Server-1 starts again")
            before = project.wait_until_up(*NAMES)

            project.run("down")
            project.run("up", "--detach")
            assert project.wait_until_up(*NAMES) == before

            check_benchmark(project.run(*benchmark.split()[2:]))
        finally:
            project.run(*clean.split()[2:])
            docker("rmi", image)
        assert project.name not in docker("volume", "ls", "--quiet")
        assert list_set_aside(project.name) == []


def test_serves_with_three_named_containers(project: ComposeProject) -> None:
    assert project.call("GET", "/rep").json["message"] == {"N": 3, "replicas": [*NAMES]}
    assert list_containers(project.name) == [*NAMES]
    services = set(project.run("ps", "--all", "--services").split())
    assert services - {"server"} == {"lb"}, "the benchmark has not started"
    assert collect_greetings(project) == {f"Hello from Server: {name}" for name in NAMES}
    for name, identifier in project.wait_until_up(*NAMES).items():
        details = json.loads(docker("inspect", name))[0]
        assert details["Id"] == identifier
        assert name in details["NetworkSettings"]["Networks"][f"{project.name}_default"]["Aliases"]


def test_load_balancer_is_healthy_and_unprivileged(project: ComposeProject) -> None:
    lb = f"{project.name}-lb-1"
    status = docker("exec", lb, "cat", "/proc/1/status")
    assert "\nUid:\t65532\t65532\t65532\t65532\n" in status, "it runs as nobody in particular"
    assert "\nCapEff:\t0000000000000000\n" in status
    assert "\nNoNewPrivs:\t1\n" in status
    check = json.loads(docker("inspect", "--format", "{{json .Config.Healthcheck.Test}}", lb))
    docker("exec", lb, *check[1:])  # The engine runs it ten seconds after the start.


def test_only_services_with_the_socket_have_a_security_option(project: ComposeProject) -> None:
    services = json.loads(project.run("--profile", "*", "config", "--format", "json"))["services"]

    options = {
        name: service["security_opt"] for name, service in services.items() if "security_opt" in service
    }
    assert options == {"lb": ["label=disable"], "clean": ["label=disable"]}


def test_log_is_text_with_the_published_address_and_asks_for_no_token(project: ComposeProject) -> None:
    def read_log() -> str:
        argv = ["docker", "logs", f"{project.name}-lb-1"]
        return subprocess.check_output(argv, stderr=subprocess.STDOUT, text=True)

    eventually(lambda: f"http://127.0.0.1:{project.port}/home\n" in read_log(), "the start is announced")
    assert '"event":' not in read_log()
    assert "admin token" not in read_log()


@pytest.mark.exclusive
def test_readme_examples(project: ComposeProject) -> None:
    run_console_examples("curl", project.port)

    killed = project.wait_until_up(*NAMES)["Server-1"]
    assert docker("inspect", "--format", "{{.Id}}", "Server-1").strip() == killed, "the name is this test's"
    run_console_examples("docker", project.port)
    eventually(lambda: project.wait_until_up(*NAMES)["Server-1"] != killed, "Server-1 is replaced")

    check_benchmark(project.run("run", "--rm", "load", *find_benchmark_options().split()))
    assert project.call("GET", "/rep").json["message"] == {"N": 3, "replicas": [*NAMES]}


def test_load_balancer_log_has_size_limits(project: ComposeProject) -> None:
    limits = docker("inspect", "--format", "{{json .HostConfig.LogConfig.Config}}", f"{project.name}-lb-1")
    assert json.loads(limits) == DEFAULT_LOG_LIMITS


def test_restored_state_folder_is_chowned(project: ComposeProject) -> None:
    lb, restored = f"{project.name}-lb-1", "/var/lib/loadbalancer/restored"
    docker("exec", lb, "install", "-D", "-m", "600", "/dev/null", f"{restored}/key")
    project.run("run", "--rm", "lb", "--version")
    docker("exec", "--user", "65532", lb, "cp", f"{restored}/key", f"{restored}/copy")


def test_add_and_remove_containers(project: ComposeProject) -> None:
    chosen = f"{project.name}_a"
    grown = project.call("POST", "/add", {"n": 2, "hostnames": [chosen]}).json["message"]["replicas"]
    assert len(grown) == 5
    assert list_containers(project.name) == sorted(grown)
    assert collect_greetings(project, 100) == {f"Hello from Server: {name}" for name in grown}
    newcomers = [name for name in grown if name not in NAMES]
    shrunk = project.call("DELETE", "/rm", {"n": 2, "hostnames": newcomers}).json["message"]
    assert shrunk == {"N": 3, "replicas": [*NAMES]}
    assert list_containers(project.name) == [*NAMES]


def test_restart_adopts_live_replicas_and_replaces_dead_one(project: ComposeProject) -> None:
    before = project.wait_until_up(*NAMES)
    docker("kill", f"{project.name}-lb-1", "Server-3")
    assert "orphan" not in project.run("up", "--detach", includes_stderr=True)
    after = project.wait_until_up(*NAMES)
    assert [name for name in NAMES if after[name] != before[name]] == ["Server-3"]
    eventually(lambda: list_containers(project.name) == [*NAMES], "the dead one is gone")


@pytest.mark.long  # The two tests above add containers, and keep them across a restart.
def test_scaling_up_keeps_running_replicas(project: ComposeProject) -> None:
    before = project.wait_until_up(*NAMES)
    project.run("up", "--detach", LB_REPLICAS="4")
    assert project.wait_until_up(*NAMES, "Server-4").items() >= before.items()

    assert project.call("DELETE", "/rm", {"n": 1, "hostnames": ["Server-4"]}).status == 200
