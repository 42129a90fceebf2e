"""What commands decide about their targets before they contact a load balancer."""

from pathlib import Path
from unittest import mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.client import upload
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.errors import CommandError, NotRunningError
from tests.support.folders import add_missing_submodule, write_files
from tests.support.harness import loadbalancer


@pytest.fixture(autouse=True)
def call(monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    call = mock.Mock(side_effect=NotRunningError("not running"))
    monkeypatch.setattr(AdminClient, "send", call)
    return call


@pytest.mark.parametrize(
    "line",
    [
        *(
            f"{command} --service a --service=b"
            for command in ("deploy", "rollback", "scale 0", "logs", "ps")
        ),
        "--service a pause --service b",
        *(f"deploy {option} a {option} b" for option in ("--image", "--build", "--folder")),
    ],
)
def test_refuses_two_targets(line: str, call: mock.Mock) -> None:
    result = loadbalancer(*line.split())
    assert (result.returncode, result.error_code) == (2, ErrorCode.REPEATED_OPTION)
    assert not call.called


def test_accepts_the_same_target_twice(call: mock.Mock) -> None:
    assert "--service" not in loadbalancer("rep", "--service", "a", "--service", "a").stderr
    assert call.called


@pytest.mark.parametrize(
    ("command", "option", "first", "last"),
    [("rep", "--url", "http://u:secret@a", "http://b"), ("unit", "--folder", "/secret", "/b")],
)
def test_warns_about_an_overridden_target(command: str, option: str, first: str, last: str) -> None:
    warning = loadbalancer(command, option, first, option, last).stderr.splitlines()[0]
    assert warning.split()[:2] == ["warning:", option]
    assert "secret" not in warning


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "status"), [('folder = "."', 0), ('memory = "64m"', 0), ('backend = "docker"\nfolder = "."', 1)]
)
def test_checks_a_file_offline_for_either_backend(tmp_path: Path, text: str, status: int) -> None:
    file = write_files(tmp_path, {"lb.toml": text}) / "lb.toml"
    assert loadbalancer("apply", "--check", str(file)).returncode == status


def test_dry_run_lists_files_and_refuses_a_missing_submodule(tmp_path: Path, call: mock.Mock) -> None:
    add_missing_submodule(write_files(tmp_path, {"a": "", "dist/b": "", ".gitignore": "dist"}), "theme")
    command = ("deploy", "--folder", str(tmp_path), "--dry-run")
    result = loadbalancer(*command)
    assert (result.error_code, "theme" in result.stderr) == (ErrorCode.SUBMODULE_MISSING, True)
    result = loadbalancer(*command, "--exclude", "/theme", "--include", "dist")
    assert (result.returncode, result.stdout.split()) == (0, [".gitignore", "a", "dist/b"])
    assert loadbalancer("deploy", "shop", "--include", "dist").returncode == 2
    assert not call.called


def test_lost_folder_is_sent_again() -> None:
    artifact = upload.Artifact(mock.Mock(side_effect=[{"folder": "lost"}, {"folder": "new"}]))
    start = mock.Mock(side_effect=[CommandError("lost", code=ErrorCode.FOLDER_NOT_FOUND), "started"])
    assert artifact.deploy(start) == "started"
    start.assert_called_with({"folder": "new"})


def test_empty_service_is_refused(call: mock.Mock) -> None:
    assert loadbalancer("rollback", "--service", "").returncode == 2
    assert not call.called


@pytest.mark.slow
@pytest.mark.parametrize("value", ["2026-01-31", "03:00:00", "[2026-01-31T03:00:00Z]"])
def test_apply_and_up_refuse_a_date_alike(tmp_path: Path, call: mock.Mock, value: str) -> None:
    file = write_files(tmp_path, {"lb.toml": f"[service.shop]\nenv.RELEASED = {value}"}) / "lb.toml"
    applied = loadbalancer("apply", str(file))
    assert applied.error_code is ErrorCode.INVALID_OPTION
    assert "RELEASED" in applied.stderr
    assert loadbalancer("up", "--config", str(file)).stderr == applied.stderr
    assert not call.called
