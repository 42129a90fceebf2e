"""This command line against a server of 1.14.0, and the command line of 1.14.0 against this server."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path

import pytest

from loadbalancer import __version__
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.release import RELEASE_HEADER
from tests.support.deployments import assert_succeeds, run_cli, url_of
from tests.support.harness import LoadBalancer, loadbalancer
from tests.support.notes_project import add_note, count_notes, write_notes
from tests.support.releases import BEFORE_2_0, Installation

REFUSED_COMMANDS = (
    *("add 1", "rm 1", "scale 2", "restart", "pause", "resume", "deploy --env A=1", "rollback", "up", "down"),
    *("apply server.toml", "forget notes", "run -- true", "exec -- true", "certificates --retry", "rep"),
    *("status", "services", "versions", "logs", "env", "jobs list", "cron list", "dashboard --no-browser"),
)


def create_server(state: Path, **env: str) -> LoadBalancer:
    env["XDG_STATE_HOME"] = str(state)
    return LoadBalancer("--backend", "process", "--empty", replicas=None, env=env)


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    return Installation(BEFORE_2_0, tmp_path_factory.mktemp("release"))


@pytest.fixture
def old(release: Installation, tmp_path: Path) -> Iterator[LoadBalancer]:
    """A server of 1.14.0 with the project in `tmp_path / "notes"`, which has one note."""
    with create_server(tmp_path / "old", **release.env) as lb:
        release.run("up", "--config", str(write_notes(tmp_path / "notes") / "lb.toml"), "--url", url_of(lb))
        add_note(lb)
        yield lb


def count_change_requests(lb: LoadBalancer) -> int:
    return sum(record.get("code") == LogCode.CHANGE_REQUESTED for record in lb.read_log())


def test_commands_ask_for_an_upgrade_before_they_send_a_change(old: LoadBalancer, tmp_path: Path) -> None:
    backup = tmp_path / "backup.tar"
    assert_succeeds(run_cli(old, "backup", str(backup)))
    (tmp_path / "notes" / "server.toml").write_text("replicas = 2")
    sent = count_change_requests(old)
    assert sent

    # Without a project, the first request of a command such as `add` is the change itself.
    (tmp_path / "server.toml").write_text("replicas = 2")
    for directory in (tmp_path / "notes", tmp_path):
        for command in (*REFUSED_COMMANDS, f"restore {backup.name} --project notes --yes"):
            if command in ("up", "down") and directory == tmp_path:
                continue

            arguments = [str(backup) if word == backup.name else word for word in command.split()]
            with chdir(directory):
                refused = loadbalancer(*arguments, env={"LB_URL": url_of(old)})
            assert refused.error_code is ErrorCode.UNSUPPORTED_BY_SERVER, (command, refused.stderr)
            assert "loadbalancer hot-restart" in refused.stderr

    assert count_change_requests(old) == sent


def test_backup_of_the_old_server_restores_on_both_releases(
    release: Installation, old: LoadBalancer, tmp_path: Path
) -> None:
    backup = str(tmp_path / "backup.tar")
    assert_succeeds(run_cli(old, "backup", backup))

    with create_server(tmp_path / "new") as new:
        assert_succeeds(run_cli(new, "restore", backup))
        assert count_notes(new) == 1

    with create_server(tmp_path / "returned", **release.env) as returned:
        release.run("restore", backup, "--url", url_of(returned))
        assert count_notes(returned) == 1


def test_move_from_the_old_server(old: LoadBalancer, tmp_path: Path) -> None:
    backup = str(tmp_path / "backup.tar")
    saved = run_cli(old, "backup", backup, "--move")
    assert_succeeds(saved)
    assert "notes has been stopped" in saved.stdout

    with create_server(tmp_path / "new") as new:
        assert_succeeds(run_cli(new, "restore", backup))
        assert add_note(new) == 2


def test_hot_restart_upgrades_the_old_server(tmp_path: Path) -> None:
    installation = Installation(BEFORE_2_0, tmp_path / "release")
    with LoadBalancer("--backend", "process", replicas=1, env=installation.env) as lb:
        installation.upgrade()
        restarted = run_cli(lb, "hot-restart")
        assert_succeeds(restarted)
        assert __version__ in restarted.stdout
        assert run_cli(lb, "rep").stdout == "Server-1\n"


def test_old_command_line_cannot_deploy(release: Installation, tmp_path: Path) -> None:
    file = write_notes(tmp_path / "notes") / "lb.toml"
    with create_server(tmp_path / "new") as new:
        command = [sys.executable, "-m", "loadbalancer", "up", "--config", file, "--url", url_of(new)]
        env = {**os.environ, **release.env, "LB_ADMIN_TOKEN": new.admin_token}
        refused = subprocess.run(command, env=env, capture_output=True, text=True)

        assert refused.returncode == 1
        assert f"this server runs release {__version__}" in refused.stderr
        assert new.call("GET", "/lb/services").json["message"]["services"] == []


def test_responses_name_the_release_outside_their_bodies() -> None:
    with LoadBalancer("--backend", "process", replicas=1) as lb:
        for path in ("/rep", "/lb/health", "/lb/session", "/lb/missing", "/lb/"):
            assert lb.call("GET", path).headers[RELEASE_HEADER] == __version__, path

        assert RELEASE_HEADER not in lb.call("GET", "/home").headers
        body = {"message": {"N": 1, "replicas": ["Server-1"]}, "status": "successful"}
        assert lb.call("GET", "/rep").body == json.dumps(body).encode() + b"\n"
