"""`up` on a running Compose project, with failures and signals, renamed services, and release 1.1.0."""

import json
import os
import shlex
import shutil
import signal

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.backends.docker.containers.config import LABEL_VERSION
from loadbalancer.cli.client.containers import PENDING_SUFFIX
from loadbalancer.cli.compose.reading.image import ensure_image
from loadbalancer.cli.compose.steps.transaction import UNDO_LABEL
from tests.support.docker.user_project import BASE_IMAGE, UserProject
from tests.support.frozen.compose import thaw_whole_project
from tests.support.harness import eventually

NOTES = """\
services:
  notes:
    build: .
    command: store
    environment: {SECRET: "${STAGE:-development}"}
    ports: ["127.0.0.1:${PORT}:8000"]
    volumes: [/data]
    networks: {default: {}, back: {aliases: [api]}}
networks: {back: {}}
"""

WORKER = "services: {jobs: {build: ., entrypoint: [sleep, '900'], stop_grace_period: 1s}}"

NEVER_LISTENS = "services: {notes: {entrypoint: [bash, -c, 'sleep 900'], stop_grace_period: 1s}}"

SHOP = """\
services:
  web:
    build: .
    command: web
    ports: ["127.0.0.1:${PORT}:8000"]
    depends_on: {store: {condition: service_started, restart: true}}
  store:
    build: db
    command: [store]
    volumes: [data:/data]
    networks: {default: {aliases: [db]}}
volumes: {data: {}}
"""

STEPS = (
    "volume create*",
    "compose*--no-start*--force-recreate*",
    "system dial-stdio",
    "stop *",
    "start *",
    "exec *choices*",
)
"""Patterns of the calls of `docker` with which the first `up` changes something before the deployment."""


def run_with_fault(project: UserProject, step: str, fault: str, status: int) -> None:
    """Run `up`, with the shell command `fault` in place of the first call of `docker` that matches `step`."""
    folder = project.directory.parent / "bin"
    folder.mkdir()
    (folder / "docker").write_text(
        f"#!/bin/sh\nPATH={shlex.quote(os.environ['PATH'])}\nstep='{step}'\n"
        f'case "$*" in $step) if mkdir "$0.used" 2>/dev/null; then {fault}; exit; fi;; esac\n'
        'exec docker "$@"\n'
    )
    (folder / "docker").chmod(0o755)
    with project.setting(PATH=f"{folder}:{os.environ['PATH']}"):
        project.loadbalancer("up", status=status)
    assert (folder / "docker.used").exists()
    shutil.rmtree(folder)


def check_serving(project: UserProject, release: str) -> None:
    eventually(lambda: project.get_release() == release, f"release {release} serves")
    project.add_row()
    project.check_rows()


def count_versions(project: UserProject) -> int:
    return len(json.loads(project.loadbalancer("versions", "--json"))["versions"])


@pytest.mark.long  # `test_compose_projects.py` also restores the site after a failed first `up`.
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("steps", [(), STEPS], ids=["deployment", "all"])
def test_the_old_site_outlasts_a_fault_in_the_first_up(project: UserProject, steps: tuple[str, ...]) -> None:
    project.write("compose.yaml", NOTES)
    project.compose("up", "--detach")
    check_serving(project, "one")
    container = project.get_start("notes").split()[0]
    project.write("release", "two")

    def check_restored() -> None:
        check_serving(project, "one")
        assert project.get_start("notes").split()[0] == container
        assert (project.list_replicas("notes"), project.list_services()) == ([], ["notes"])

    for number, step in enumerate(steps):
        run_with_fault(project, step, "false", 1)
        check_restored()
        run_with_fault(project, step, f'docker "$@"; kill -{"HUP" if number % 2 else "INT"} $PPID', 130)
        check_restored()

    project.write("compose.override.yaml", NEVER_LISTENS)
    has_replica = f"docker ps -q --filter label=loadbalancer.fleet={project.name}-notes.notes | grep -q ."
    watcher = f"while kill -0 $PPID && ! {has_replica}; do sleep 0.5; done; kill -TERM $PPID"
    run_with_fault(project, "start *", f'({watcher}) >/dev/null 2>&1 & docker "$@"', 130)
    check_restored()
    project.write("compose.override.yaml", "services: {}")

    if steps:
        run_with_fault(project, "start *", 'docker "$@"; kill -KILL $PPID', -signal.SIGKILL)
        run_with_fault(project, "compose*build*", "false", 1)
        check_restored()
    # The new version serves by now, so the next `up` must keep it.
    run_with_fault(project, f"rm --force {container}", "kill -KILL $PPID", -signal.SIGKILL)
    check_serving(project, "two")
    (replica,) = project.list_replicas("notes")
    project.loadbalancer("up")
    assert project.list_replicas("notes") == [replica]
    assert project.get_start("notes").split()[0] != container
    for name in ("notes", "api", f"{project.name}-notes-1"):
        docker("exec", replica, "bash", "-c", f": </dev/tcp/{name}/8000")
    project.check_rows()


@pytest.mark.long
def test_a_deployment_continues_after_ctrl_c(project: UserProject) -> None:
    project.write("compose.yaml", NOTES)
    project.write("compose.override.yaml", "x-loadbalancer: {bake: 10}")
    for version, release in enumerate(("one", "two"), 1):
        project.write("release", release)
        labels = f"-f label=loadbalancer.fleet={project.name}-notes.notes -f label={LABEL_VERSION}={version}"
        watcher = (
            f"while kill -0 $PPID && ! docker ps -q {labels} | grep -q .; do sleep 0.1; done; kill -INT $PPID"
        )
        run_with_fault(project, "compose*build*", f'({watcher}) >/dev/null 2>&1 & docker "$@"', 1)

        check_serving(project, release)
        project.loadbalancer("up")
        assert count_versions(project) == version


@pytest.mark.long
def test_up_leaves_the_container_of_a_concurrent_up_alone(project: UserProject) -> None:
    project.write("compose.yaml", NOTES)
    project.compose("up", "--detach")
    pending = f"{project.name}-notes-1{PENDING_SUFFIX}"
    create = f"docker create --name {pending} --label {UNDO_LABEL}=other {BASE_IMAGE} >/dev/null"
    run_with_fault(project, "system dial-stdio", f'{create}; docker "$@"', 1)
    assert docker("ps", "--all", "--quiet", f"--filter=name={pending}")
    check_serving(project, "one")


@pytest.mark.long
def test_the_workers_of_release_1_1_stay_until_something_changes(project: UserProject) -> None:
    thaw_whole_project(project)
    replicas = sorted(project.list_replicas("notes"))
    assert len(replicas) == 2

    project.loadbalancer("up")
    assert sorted(project.list_replicas("notes")) == replicas

    # Release 1.1.0 had another default for this option, which is part of the version.
    versions = json.loads(project.loadbalancer("versions", "--json"))["versions"]
    assert [version["changes"] for version in versions] == [["response-timeout changed"], []]

    project.write("release", "two")
    project.loadbalancer("up")
    assert project.compose("exec", "-T", "jobs", "cat", "/release") == "two"


def test_a_project_of_release_1_1_keeps_its_history_data_and_options(project: UserProject) -> None:
    thaw_whole_project(project)

    def run_in_web(*command: str) -> str:
        replicas = project.list_replicas("notes", '{{.Label "loadbalancer.hostname"}}={{.ID}}')
        return docker("exec", dict(replica.split("=") for replica in replicas)["notes-1"], *command)

    project.write("release", "store fails")
    assert "store is broken" in project.loadbalancer("up", status=1)
    own_image = docker("inspect", "--format={{.Config.Image}}", f"{project.name}-notes-1")
    assert own_image != f"{project.name}-earlier", "the upgrade is committed before the deployment"
    check_serving(project, "one")

    project.write("release", "two")
    project.loadbalancer("up")
    check_serving(project, "two")
    assert run_in_web("printenv", "STAGE") == "production"

    project.loadbalancer("rollback")
    check_serving(project, "one")
    assert run_in_web("cat", "/data/orders.txt") == "one teapot"

    pruned = project.prune_volumes()
    assert any(name.startswith("loadbalancer-choices-") for name in pruned)
    assert "--env-file=production.env" in project.loadbalancer("up", "--dry-run")


@pytest.mark.long
def test_services_are_renamed_and_restarted(project: UserProject) -> None:
    image = f"{project.name}-prebuilt"
    docker("tag", ensure_image(None), image)
    project.write("compose.yaml", SHOP)
    project.loadbalancer("up", "--lb-image", image)
    check_serving(project, "one")
    own = project.get_start("web")
    replicas = project.list_replicas("web")
    start_time = ("inspect", "--format={{.State.StartedAt}}", *replicas)
    started_at = docker(*start_time)

    project.write("db/release", "upgraded")
    with project.setting(LB_OWN_IMAGE=""):
        project.loadbalancer("up")
    assert project.get_start("web") == own
    assert project.list_replicas("web") == replicas
    assert docker(*start_time) != started_at
    assert count_versions(project) == 1

    project.loadbalancer("scale", "2")
    renamed = SHOP.replace("store:", "database:")
    project.write("compose.yaml", renamed)
    output = project.loadbalancer("up", status=1)
    assert "--remove-orphans" in output
    assert "2 replicas" in output
    project.write("release", "web fails")
    project.loadbalancer("up", "--remove-orphans", status=1)
    writers = ("ps", "--format={{.Names}}", f"--filter=volume={project.name}_data")
    assert docker(*writers) == f"{project.name}-store-1"

    project.write("release", "two")
    project.write("compose.yaml", renamed.replace("  web:", "  app:"))
    project.loadbalancer("up", "--remove-orphans")
    assert docker(*writers) == f"{project.name}-database-1"
    assert {*project.list_services()} == {"app", "database"}
    check_serving(project, "two")
    project.loadbalancer("rollback")
    check_serving(project, "one")
    project.loadbalancer("down")
    assert (project.list_replicas("web"), project.list_services()) == ([], [])
