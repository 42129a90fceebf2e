"""What each release has stored opens whole: its state directory, and its backup.

The data and the expected responses are in `tests/frozen/process`. No code of an earlier release runs.
The servers do not come from `tests.support.harness`, whose changed defaults would count as edits.
"""

from contextlib import chdir

import pytest

from analysis.harness.load_balancer import LoadBalancer
from tests.support.deployments import assert_succeeds, url_of
from tests.support.frozen.backups import thaw_backup
from tests.support.frozen.documents import FROZEN, list_releases, read_document
from tests.support.frozen.process import build_environment, list_values, thaw_files
from tests.support.frozen.view import TOKEN, assert_shows, run_upstream
from tests.support.harness import loadbalancer
from tests.support.releases import sample_releases


@pytest.fixture
def upstream_port():
    with run_upstream() as port:
        yield port


def run(lb, *arguments):
    assert_succeeds(loadbalancer(*arguments, "--url", url_of(lb), "--token", TOKEN))


def check_restart_and_rollback(lb, expected):
    # A migration can look right in memory, and still save something that the next start misreads.
    with lb:
        assert_shows(lb, expected["started"])

        for service in ("default", "shop"):
            run(lb, "rollback", "--service", service)
        assert_shows(lb, expected["rolled_back"])


@pytest.mark.parametrize("release", sample_releases(list_releases("process")))
def test_a_state_starts_twice_and_rolls_back(tmp_path, upstream_port, release):
    folder = FROZEN / "process" / release
    lb = LoadBalancer("--config", "lb.toml", replicas=None, env=build_environment(tmp_path))
    values = list_values(tmp_path, lb.port) | {"UPSTREAM_PORT": str(upstream_port)}
    thaw_files(read_document(folder / "state.json", values), tmp_path)
    expected = read_document(folder / "expected.json", values)

    with chdir(tmp_path / "server"):
        with lb:
            assert_shows(lb, expected["started"])
        check_restart_and_rollback(lb, expected)


@pytest.mark.sampled
@pytest.mark.parametrize("release", sample_releases(list_releases("process", "backup.json")[::-1]))
def test_a_backup_is_restored_starts_again_and_rolls_back(tmp_path, upstream_port, release):
    folder = FROZEN / "process" / release
    lb = LoadBalancer("--backend", "process", "--empty", replicas=None, env=build_environment(tmp_path))
    values = list_values(tmp_path, lb.port) | {"UPSTREAM_PORT": str(upstream_port)}
    expected = read_document(folder / "expected.json", values)

    # A backup lacks the programs that the server's own configuration names.
    files = read_document(folder / "state.json", values)
    thaw_files({name: entry for name, entry in files.items() if name.startswith("server")}, tmp_path)
    backup = thaw_backup(folder, tmp_path / "backup.tar", values)

    with chdir(tmp_path / "server"):
        with lb:
            run(lb, "restore", str(backup))
            assert_shows(lb, expected["started"])
        check_restart_and_rollback(lb, expected)
