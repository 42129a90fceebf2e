"""What each release has stored opens whole: its state directory, and its backup.

The data and the expected responses are in `tests/frozen/process`. No code of an earlier release runs.
"""

from contextlib import chdir

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.frozen.backups import thaw_backup
from tests.support.frozen.documents import (
    FROZEN,
    list_releases,
    parse_release,
    read_document,
    sample_releases,
)
from tests.support.frozen.process import list_values, thaw_files
from tests.support.frozen.thawed_server import ThawedServer
from tests.support.frozen.view import assert_shows, run_upstream


@pytest.fixture
def upstream_port():
    with run_upstream() as port:
        yield port


def check_restart_and_rollback(lb, expected):
    # A migration can look right in memory, and still save something that the next start misreads.
    with lb:
        assert_shows(lb, expected["started"])

        for service in ("default", "shop"):
            lb.run("rollback", "--service", service)
        assert_shows(lb, expected["rolled_back"])


@pytest.mark.parametrize("release", sample_releases(list_releases("process")))
def test_a_state_starts_twice_and_rolls_back(tmp_path, upstream_port, release):
    folder = FROZEN / "process" / release
    lb = ThawedServer(tmp_path, "--config", "lb.toml")
    values = list_values(tmp_path, lb.port) | {"UPSTREAM_PORT": str(upstream_port)}
    thaw_files(read_document(folder / "state.json", values), tmp_path)
    expected = read_document(folder / "expected.json", values)

    with chdir(tmp_path / "server"):
        with lb:
            assert_shows(lb, expected["started"])
            lb.wait_for(LogCode.STATE_UPGRADED)
        check_restart_and_rollback(lb, expected)


@pytest.mark.sampled
@pytest.mark.parametrize("release", sample_releases(list_releases("process", "backup.json")[::-1]))
def test_a_backup_is_restored_starts_again_and_rolls_back(tmp_path, upstream_port, release):
    folder = FROZEN / "process" / release
    lb = ThawedServer(tmp_path, "--backend", "process", "--empty")
    values = list_values(tmp_path, lb.port) | {"UPSTREAM_PORT": str(upstream_port)}
    expected = read_document(folder / "expected.json", values)

    # A backup lacks the programs that the server's own configuration names.
    files = read_document(folder / "state.json", values)
    thaw_files({name: entry for name, entry in files.items() if name.startswith("server")}, tmp_path)
    backup = thaw_backup(folder, tmp_path / "backup.tar", values)

    has_data = parse_release(release) >= (1, 4)
    if not has_data:
        for view in expected.values():
            view["requests"]["shop.test/ as bob"]["body"].pop("orders")

    with chdir(tmp_path / "server"):
        with lb:
            lb.run("restore", str(backup), "--yes")  # Some services run in the working directory.
            assert_shows(lb, expected["started"])
        check_restart_and_rollback(lb, expected)
