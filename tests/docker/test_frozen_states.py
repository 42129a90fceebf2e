"""What each release has left on a Docker Engine opens whole: its containers, volumes, state and backup.

The data and the expected responses are in `tests/frozen/docker`. No code of an earlier release runs.
"""

from contextlib import chdir, contextmanager

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.log_codes import LogCode
from tests.support.frozen.backups import thaw_backup
from tests.support.frozen.documents import FROZEN, list_releases, read_document, sample_releases
from tests.support.frozen.engine import build_images, make_anonymous_names, new_run, thaw_objects
from tests.support.frozen.process import list_values, thaw_files
from tests.support.frozen.thawed_server import ThawedServer
from tests.support.frozen.view import assert_shows, visit
from tests.support.harness import eventually


@contextmanager
def thaw(release, root):
    """Yield a server that has not started yet, the ID of its run, and the views that it must show."""
    lb = ThawedServer(root, "--config", "lb.toml")
    with new_run() as run:
        values = list_values(root, lb.port) | build_images(run, root) | make_anonymous_names() | {"RUN": run}
        state = read_document(FROZEN / "docker" / release / "state.json", values)
        thaw_files(state["files"], root)
        thaw_objects(state)

        with chdir(root / "server"):
            yield lb, run, read_document(FROZEN / "docker" / release / "expected.json", values)


def list_running(run):
    return sorted(docker("ps", "--quiet", f"--filter=label=run={run}").split())


@pytest.mark.parametrize("release", sample_releases(list_releases("docker")))
def test_a_state_is_adopted_twice_and_rolls_back(tmp_path, release):
    with thaw(release, tmp_path) as (lb, run, expected):
        containers = list_running(run)
        with lb:
            assert_shows(lb, expected["started"])
            if release != "0.1.0":  # It stored nothing but its containers.
                lb.wait_for(LogCode.STATE_UPGRADED)
            lb.kill()

        with lb:
            assert_shows(lb, expected["started"])
            assert list_running(run) == containers
            assert not docker("ps", "--all", "--quiet", f"--filter=label=loadbalancer.record=test-{run}")

            # Release 0.1.0 had no deployments.
            if "rolled_back" in expected:
                lb.run("rollback", "--service", "default")
                if "services" in expected["started"]:
                    lb.run("rollback", "--service", f"shop-{run}")
                assert_shows(lb, expected["rolled_back"])


@pytest.mark.sampled
@pytest.mark.parametrize("release", sample_releases(list_releases("docker", "backup.json")[::-1]))
def test_a_backup_is_restored_starts_again_and_rolls_back(tmp_path, release):
    folder = FROZEN / "docker" / release
    with new_run() as run:
        lb = ThawedServer(tmp_path, "--backend", "docker", "--fleet", f"test-{run}", "--empty")
        values = list_values(tmp_path, lb.port) | build_images(run, tmp_path) | make_anonymous_names()
        values["RUN"] = run
        backup = thaw_backup(folder, tmp_path / "backup.tar", values, docker)
        docker("rmi", "--no-prune", f"frozen-{run}:1", f"frozen-{run}:2")

        expected = read_document(folder / "expected.json", values)
        has_data = release != "1.2.0"
        if not has_data:
            for shown in (shown for view in expected.values() for shown in view["requests"].values()):
                if isinstance(shown.get("body"), dict):
                    shown["body"].pop("orders")

        with lb:
            lb.run("restore", str(backup), *(() if has_data else ("--yes",)))
            assert_shows(lb, expected["started"])
            lb.kill()

        with lb:
            assert_shows(lb, expected["started"])
            for service in ("default", f"shop-{run}"):
                lb.run("rollback", "--service", service)
            assert_shows(lb, expected["rolled_back"])


def test_options_that_were_edited_during_the_upgrade_are_deployed(tmp_path):
    with thaw("0.2.0", tmp_path) as (lb, run, _):
        with open("lb.toml", "a") as file:
            file.write('tmpfs = ["/t"]\nbake = 0\n')

        with lb:
            lb.wait_for(LogCode.DEPLOYMENT_DONE)
            eventually(lambda: len(list_running(run)) == 1, "the former container is gone")

            assert "/t:" in docker("inspect", "--format={{.HostConfig.Tmpfs}}", *list_running(run))
            assert visit(lb, "other.test/")["body"]["APP_MARK"] == "deployed"
