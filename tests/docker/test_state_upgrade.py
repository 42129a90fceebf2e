"""The upgrade from the real 1.14.0 with containers: by a hot restart, a standby, and `up` under Compose."""

import json
import signal
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from analysis.chaos.strict_load import StrictLoad
from analysis.harness.docker_cli import docker
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.state.store import (
    LABEL_DOCUMENT,
    LABEL_TEXT,
    EngineStateObject,
    decode_newest,
)
from loadbalancer.cli.compose.reading.image import ensure_image
from tests.support.deployments import assert_succeeds, run_cli
from tests.support.docker.balancer import DockerBalancer, build_replica_options
from tests.support.docker.engine import list_containers
from tests.support.docker.user_project import UserProject
from tests.support.election import extend_election_timeouts
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, eventually
from tests.support.hot_restart import hot_restart
from tests.support.releases import BEFORE_2_0, WITH_HEARTBEAT_PORT, Installation
from tests.support.upgrades import FAIL_BEFORE_SERVING, SwitchedInstallation

pytestmark = pytest.mark.usefixtures("images")

DIE_AS_LEADER = """
import asyncio, os
from loadbalancer.platform.control.state_upgrade import StateUpgrade

start = StateUpgrade.start

def start_and_die(self):
    start(self)
    asyncio.get_running_loop().call_later(2, os._exit, 7)

StateUpgrade.start = start_and_die
"""

# Only the previous container then keeps the upgrade from being committed.
FAIL_WHILE_SERVING = f"""{FAIL_BEFORE_SERVING}
async def confirm_and_fail(self):
    await self._switch.confirm()
    await fail(self)

ProcessLifecycle.mark_serving = confirm_and_fail
"""


def read_documents(fleet: str) -> dict[str, str]:
    """Return the text in each volume with a state of the fleet, by the volume's name."""
    template = f'{{{{.Name}}}} {{{{.Label "{LABEL_TEXT}"}}}}'
    filters = (f"--filter=label={LABEL_DOCUMENT}", f"--filter=name={fleet}")
    rows = map(str.split, docker("volume", "ls", *filters, "--format", template).splitlines())
    return {name: decode_newest([EngineStateObject(name, 1, payload)]) for name, payload in rows}


def list_formats(fleet: str) -> set[int | None]:
    documents = read_documents(fleet).items()
    return {json.loads(text).get("format") for name, text in documents if "_before_upgrade" not in name}


def deploy(lb: DockerBalancer, mark: str) -> None:
    assert lb.call("POST", "/lb/deploy", {"env": {"MARK": mark}, "bake": 0}).status == 202
    eventually(lambda: lb.call("GET", "/lb/deploy").json["message"]["state"] == "done", "deployed")


def get_release(lb: DockerBalancer) -> str:
    """Return the release of the leader."""
    return lb.call("GET", "/lb/status").json["message"]["release"]


@pytest.mark.parametrize("workers", ["1", "2"])
def test_a_hot_restart_and_the_return_fail_no_request(fleet: str, tmp_path: Path, workers: str) -> None:
    installation = SwitchedInstallation(tmp_path)
    with DockerBalancer(fleet, "--workers", workers, replicas=1, env=installation.env) as lb:
        ids = lb.container_ids()
        if workers != "1":  # A proxy process that is still starting would import from both releases.
            lb.wait_for(LogCode.WORKERS_READY)

        with StrictLoad(lb.port) as load:
            installation.upgrade(FAIL_BEFORE_SERVING)
            assert run_cli(lb, "hot-restart").returncode == 1
            assert 3 not in list_formats(fleet)

            installation.upgrade()
            hot_restart(lb)
            lb.wait_for(LogCode.STATE_UPGRADED)
            assert list_formats(fleet) == {3}

            assert_succeeds(run_cli(lb, "revert-upgrade", "--yes", "--token", lb.admin_token))
            installation.downgrade()
            hot_restart(lb)

        assert [*load.outcomes] == ["200"]
        assert (get_release(lb), lb.container_ids()) == ("1.14.0", ids)
        deploy(lb, "two")
    assert list_containers(fleet) == []


def make_member(fleet: str, installation: Installation | None = None, replicas: int = 0) -> DockerBalancer:
    env = installation.env if installation else None
    return extend_election_timeouts(DockerBalancer(fleet, "--standby", replicas=replicas, env=env))


def test_the_earlier_release_leads_until_its_last_standby_is_gone(fleet: str, tmp_path: Path) -> None:
    earlier = Installation(BEFORE_2_0, tmp_path)
    with ExitStack() as stack:
        first = stack.enter_context(make_member(fleet, earlier, replicas=1))
        second = stack.enter_context(make_member(fleet, earlier))
        new = stack.enter_context(make_member(fleet))
        first.wait_for(LogCode.STANDBY_CONNECTED, 2)

        with StrictLoad(new.port) as load:
            # Only the new release can take over from the first, and it then meets the second.
            second.process.send_signal(signal.SIGSTOP)
            first.process.terminate()
            new.wait_for(LogCode.LEADERSHIP_ACQUIRED)
            second.process.send_signal(signal.SIGCONT)
            second.wait_for(LogCode.LEADERSHIP_ACQUIRED)
            second.wait_for(LogCode.STANDBY_CONNECTED)
            assert first.process.wait(first.wait_timeout) == 0

            deploy(new, "two")
            assert get_release(new) == "1.14.0"
            assert 3 not in list_formats(fleet)
            eventually(lambda: list_containers(fleet) == first.names, "the former container is gone")

            ids = new.container_ids()
            assert second.stop() == 0
            new.wait_for(LogCode.STATE_UPGRADED)

        assert [*load.outcomes] == ["200"]
        assert (list_formats(fleet), new.container_ids()) == ({3}, ids)
        assert new.call("DELETE", "/lb/deploy").status == 202
        new.wait_for(LogCode.DEPLOYMENT_ROLLED_BACK)


def test_a_revert_outlasts_a_takeover_so_that_the_members_return_one_at_a_time(
    fleet: str, tmp_path: Path
) -> None:
    earlier = Installation(BEFORE_2_0, tmp_path)
    with ExitStack() as stack:
        original = stack.enter_context(make_member(fleet, earlier, replicas=1))
        ids = original.container_ids()
        first = stack.enter_context(make_member(fleet))
        original.wait_for(LogCode.STANDBY_CONNECTED)
        assert original.stop() == 0
        first.wait_for(LogCode.STATE_UPGRADED)

        second = stack.enter_context(make_member(fleet))
        first.wait_for(LogCode.STANDBY_CONNECTED)
        assert first.call("POST", "/lb/revert-upgrade").status == 200
        assert first.stop() == 0
        second.wait_for(LogCode.LEADERSHIP_ACQUIRED)

        # A change waits for a pending commit.
        assert second.call("POST", "/add", {"n": 1}).error_code is ErrorCode.UPGRADE_PENDING
        assert 3 not in list_formats(fleet)

        # It leads before it has had the services from a leader, and serves only when that wait has expired.
        returned = stack.enter_context(DockerBalancer(fleet, "--standby", replicas=0, env=earlier.env))
        returned.wait_for(LogCode.LEADERSHIP_ACQUIRED)
        assert second.stop() == 0
        assert (returned.request_status(), returned.container_ids()) == (200, ids)


def test_the_earlier_release_resumes_after_a_standby_that_cannot_lead(fleet: str, tmp_path: Path) -> None:
    installation = SwitchedInstallation(tmp_path)
    with DockerBalancer(fleet, "--standby", replicas=1, env=installation.earlier.env) as leader:
        ids = leader.container_ids()
        installation.upgrade(DIE_AS_LEADER)
        with DockerBalancer(fleet, "--standby", replicas=0, env=installation.env) as standby:
            leader.wait_for(LogCode.STANDBY_CONNECTED)
            assert leader.stop() == 0
            assert standby.process.wait(standby.wait_timeout) == 7

        leader.start()
        assert (leader.request_status(), leader.container_ids()) == (200, ids)


@pytest.mark.parametrize("commit", [BEFORE_2_0, WITH_HEARTBEAT_PORT])
def test_an_earlier_release_neither_serves_nor_changes_the_new_state(
    fleet: str, tmp_path: Path, commit: str
) -> None:
    earlier = Installation(commit, tmp_path)
    leader = DockerBalancer(fleet, "--on-exit", "keep", replicas=1)
    with leader, make_member(fleet, earlier) as standby:
        leader.wait_for(LogCode.STANDBY_OUTDATED)
        assert standby.request_status() == standby.request_status(path="/lb/health") == 503

    before = read_documents(fleet), list_containers(fleet, "{{.ID}} {{.State}}")
    options = ("--backend", "docker", "--fleet", fleet, *build_replica_options("plain"))
    alone = LoadBalancer(*options, env=earlier.env)
    with pytest.raises(AssertionError, match="SAVED BY RELEASE"):
        alone.start()

    assert alone.process.wait(alone.wait_timeout) == 1
    assert (read_documents(fleet), list_containers(fleet, "{{.ID}} {{.State}}")) == before

    with DockerBalancer(fleet, replicas=1) as lb:
        assert lb.request_status() == 200


IMPORT_FAULT = """\
import sys
sys.addaudithook(lambda event, _: event.startswith("cpython.run_") and __import__("fault"))
"""
"""It waits for the start of the program, because pydantic cannot build a model while Python initializes."""

NOTES = """\
services:
  notes:
    build: .
    command: store
    ports: ["127.0.0.1:${PORT}:8000"]
    volumes: [/data]
"""


def build_image(project: UserProject, name: str, folder: Path, setup: str) -> str:
    """Return an image of the load balancer that imports `folder` first."""
    image = f"{project.name}-{name}"
    (folder / ".dockerignore").write_text("**/__pycache__")
    dockerfile = f"FROM {ensure_image(None)}\nCOPY . /first\nENV PYTHONPATH=/first\nRUN {setup}\n"
    docker("build", "--tag", image, "--file=-", str(folder), stdin=dockerfile)
    return image


@pytest.fixture
def earlier_up(project: UserProject, tmp_path: Path) -> Callable[[], None]:
    """Return a function that runs `up` of 1.14.0 with its own image, and has already done so once."""
    earlier = Installation(BEFORE_2_0, tmp_path / "release")
    image = build_image(
        project, "earlier", tmp_path / "release", "python -m compileall -q /first/loadbalancer"
    )

    def up() -> None:
        with project.setting(**earlier.env):
            project.loadbalancer("up", "--lb-image", image)

    project.write("compose.yaml", NOTES)
    up()
    return up


def test_up_upgrades_a_compose_project_and_the_manual_returns(
    project: UserProject, tmp_path, earlier_up
) -> None:
    container = f"{project.name}-notes-1"

    def get_own_release() -> str:
        return docker("exec", container, "python", "-m", "loadbalancer", "--version").split()[2]

    project.add_row()
    replicas = project.list_replicas("notes")

    # The new load balancer serves for a moment, and exits.
    write_files(tmp_path / "fault", {"sitecustomize.py": IMPORT_FAULT, "fault.py": FAIL_WHILE_SERVING})
    broken = build_image(project, "broken", tmp_path / "fault", "true")
    assert "out of luck" in project.loadbalancer("up", "--lb-image", broken, status=1)
    assert get_own_release() == "1.14.0"
    assert 3 not in list_formats(project.name)
    project.check_rows()

    # A version that fails leaves the upgrade in place.
    project.write("release", "store fails")
    assert "store is broken" in project.loadbalancer("up", "--lb-image", "", status=1)
    assert get_own_release().startswith("2.")
    assert list_formats(project.name) == {3}
    eventually(lambda: project.get_release() == "one", "the previous version serves")

    project.write("release", "one")
    project.loadbalancer("revert-upgrade", "--yes", "--url", f"docker://{container}")
    docker("rm", "--force", container)
    earlier_up()
    assert get_own_release() == "1.14.0"
    project.check_rows()

    project.write("release", "two")
    project.loadbalancer("up", "--lb-image", "")
    assert project.get_release() == "two"
    assert project.list_replicas("notes") != replicas
    project.loadbalancer("rollback")
    assert project.get_release() == "one"
    project.check_rows()
