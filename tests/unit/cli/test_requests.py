"""Each command sends the expected admin request and prints its result."""

import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.client import waiting
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.client.connection import AdminConnection
from loadbalancer.cli.errors import (
    CommandError,
    ConnectionLostError,
    NotRunningError,
    OperationInProgressError,
)
from tests.support.assertions import assert_mentions
from tests.support.cli.responses import (
    make_applied,
    make_deployment,
    make_history,
    make_rollback,
    make_row,
    make_status,
)
from tests.support.harness import loadbalancer

URL = "http://127.0.0.1:1"

RESPONSE = {
    **make_deployment("done", 3),
    "N": 3,
    "replicas": ["a b"],
    "processes": [{"name": "web", "replicas": [make_row("a b", 0)]}],
    "services": [],
    "certificates": [],
    **make_applied({"service": "api", "action": "update", "keys": ["image"]}, after_restart=["port", "via"]),
    **make_history(drift={}, deployments={}),
}
"""It fits every request."""

DEPLOY = (
    "--command 'run it' -e A=1 --before migrate --before-timeout 2 --start-timeout 3 --batch 4 --canary 5"
)

SERVICE_COMMANDS: dict[str, tuple[str, Any]] = {
    "rep": ("GET /rep", None),
    "add 2 a": ("POST /add", {"n": 2, "hostnames": ("a",)}),
    "rm 2 a": ("DELETE /rm", {"n": 2, "hostnames": ("a",)}),
    "rm a b": ("DELETE /rm", {"n": 2, "hostnames": ("a", "b")}),
    "scale 3": ("GET /rep", None),
    "restart": ("POST /replicas/a%20b/restart", None),
    "restart c": ("POST /replicas/c/restart", None),
    "deploy": ("POST /deploy", {}),
    "deploy shop:2 --bake 0": ("POST /deploy", {"image": "shop:2", "bake": 0}),
    "deploy --wait --image shop:2": ("POST /deploy", {"image": "shop:2"}),
    f"deploy {DEPLOY}": (
        "POST /deploy",
        {"command": "run it", "env": {"A": "1"}, "before": "migrate"}
        | {"before_timeout": 2, "start_timeout": 3, "batch": 4, "canary": 5},
    ),
    "deploy --status": ("GET /deploy", None),
    "rollback": (
        "POST /rollback",
        {"version": None, "scope": mock.ANY, "last_successful": False, "restore_access": False},
    ),
    "rollback 4": (
        "POST /rollback",
        {"version": 4, "scope": mock.ANY, "last_successful": False, "restore_access": False},
    ),
    "versions": ("GET /versions", None),
    "pause --seconds 7": ("POST /pause", {"seconds": 7}),
    "resume": ("POST /resume", None),
}
"""For each command: its last request, below `/lb`, and the body."""


@pytest.fixture
def call(monkeypatch: pytest.MonkeyPatch) -> Iterator[mock.Mock]:
    def get_status(client: AdminClient, **options: object) -> Any:
        """Report that every service of these tests serves, for the end of a command that changes one."""
        rows = [make_status(name)["services"][0] for name in ("default", "api", "shop")]
        return {"service": client.service or "default", "services": rows, "problems": []}

    monkeypatch.setattr(AdminClient, "get_status", get_status)
    monkeypatch.setattr(AdminClient, "_fetch_notes", lambda *_: [])
    monkeypatch.setattr(AdminClient, "check_pages", lambda client: {"checks": []})
    monkeypatch.setattr(AdminClient, "list_processes", lambda client: RESPONSE)

    def respond(client, method, path, *_, **__):
        return RESPONSE["processes"][0] if path == "/lb/replicas" else mock.DEFAULT

    with mock.patch.object(AdminClient, "send", autospec=True, return_value=RESPONSE) as called:
        called.side_effect = respond
        yield called


def last_request(call: mock.Mock, command: str) -> tuple[str, str, Any]:
    is_rollback = command.startswith("rollback")
    call.return_value = make_rollback(RESPONSE) | make_history() if is_rollback else RESPONSE
    done = loadbalancer(*shlex.split(command), "--url", URL, "--token", "sesame")
    assert done.returncode == 0, done.stderr
    # `rollback` ends by asking for the drift, and `apply` for the services that it has not changed.
    has_follow_up = command.startswith(("rollback", "apply")) and "--check" not in command
    client, method, path, body = call.call_args_list[-2 if has_follow_up else -1].args
    assert client._token == "sesame"
    return client.url, f"{method} {path.removeprefix('/lb')}", body


@pytest.mark.parametrize("command", SERVICE_COMMANDS)
def test_command_sends_expected_request(call: mock.Mock, command: str) -> None:
    assert last_request(call, command) == (URL, *SERVICE_COMMANDS[command])
    call.reset_mock()
    assert last_request(call, f"{command} --service api")[1:] == SERVICE_COMMANDS[command]
    assert {one.args[0].url for one in call.call_args_list} == {f"{URL}/lb/services/api"}


def test_certificates_retry_only_with_flag(call: mock.Mock) -> None:
    assert last_request(call, "certificates")[1] == "GET /certificates"
    assert last_request(call, "certificates --retry")[1] == "POST /certificates/retry"


def test_logs_options_become_query(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AdminClient, "list_processes", lambda _: {"processes": []})
    monkeypatch.setattr(AdminConnection, "check_release", mock.AsyncMock())
    with mock.patch.object(AdminConnection, "stream", autospec=True) as stream:
        loadbalancer("logs", "--url", URL)
        loadbalancer("logs", "a", "-n", "7", "-f", "--heartbeats", "--service", "api", "--url", URL)
    assert [(one.args[0]._service, one.args[1]) for one in stream.call_args_list] == [
        ("", "/lb/logs?tail=100&follow=false"),
        ("api", "/lb/logs?tail=7&follow=true&heartbeats=true&hostname=a"),
    ]


@pytest.mark.parametrize("arguments", ["api=4", "4 --service api"])
def test_scale_sends_the_count_instead_of_a_difference(call: mock.Mock, arguments: str) -> None:
    last_request(call, f"scale {arguments}")
    changes = [one.args[1:] for one in call.call_args_list if one.args[1] != "GET"]
    assert changes == [("POST", "/lb/processes/web/scale", {"replicas": 4})]
    assert {one.args[0].url for one in call.call_args_list} == {f"{URL}/lb/services/api"}


@pytest.mark.parametrize("command", ["scale 2", "rm 1"])
@pytest.mark.parametrize(
    ("weights", "warns", "suggests_removal"),
    [((0, 1, 1), True, True), ((0, 0, 1), True, False), ((0, 1, 0), False, False), ((1, 1, 1), False, False)],
)
def test_scaling_down_reports_what_it_removed_and_kept(call, command, weights, warns, suggests_removal):
    replicas = [
        {"hostname": f"web-{number}", "state": "up", "weight": weight}
        for number, weight in enumerate(weights, 1)
    ]

    def respond(client, method, path, *_, **__):
        if path == "/lb/replicas":
            return {"replicas": replicas}
        if method != "GET":
            replicas.pop()
        names = [replica["hostname"] for replica in replicas]
        return {"N": len(names), "replicas": names, "processes": [{"name": "web", "replicas": replicas}]}

    call.side_effect = respond
    result = loadbalancer(*command.split(), "--service", "api", "--url", URL)

    assert result.stdout == "web-1\nweb-2\n"
    assert "web-3" in result.stderr
    assert ("warning" in result.stderr) is warns
    assert ("rm web-1 --service api" in result.stderr) is suggests_removal


def test_logs_say_when_following_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AdminConnection, "check_release", mock.AsyncMock())
    with mock.patch.object(AdminConnection, "stream", autospec=True):
        assert loadbalancer("logs", "--url", URL).stderr == ""
        followed = loadbalancer("logs", "--follow", "--url", URL)

    assert (followed.returncode, followed.stdout) == (0, "")
    assert_mentions(followed.stderr, "note")


def test_apply_sends_file_and_prints_changes(call: mock.Mock, tmp_path: Path) -> None:
    (file := tmp_path / "lb.toml").write_text("port = 1")
    assert last_request(call, f"apply {file}") == (URL, "PUT /services", {"port": 1})
    assert last_request(call, f"apply {file} --check") == (URL, "PUT /services?check=true", {"port": 1})
    applied, after_restart = loadbalancer("apply", str(file)).stdout.splitlines()
    assert applied == "api: image"
    assert_mentions(after_restart, "port", "via")


@pytest.mark.wording
def test_apply_prints_added_and_removed_services(
    call: mock.Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (file := tmp_path / "lb.toml").write_text("port = 1")
    changes = [
        {"service": "old", "action": "remove", "keys": []},
        {"service": "shop", "action": "add", "keys": []},
        {"service": "api", "action": "add", "keys": ["image"]},
    ]
    monkeypatch.setitem(RESPONSE, "plan", {"changes": changes, "notes": []})
    lines = loadbalancer("apply", str(file)).stdout.splitlines()
    assert lines[:3] == ["old: removed", "shop: added", "api: image, added"]


LOST = ConnectionLostError("lost")
REFUSED = NotRunningError("refused")
NOT_STARTED = CommandError("not started", code=ErrorCode.SERVICE_NOT_STARTED)
BUSY = OperationInProgressError("busy", code=ErrorCode.DEPLOYMENT_IN_PROGRESS)
RUNNING = make_deployment("replacing")


@pytest.mark.parametrize(
    ("responses", "status"),
    [
        pytest.param([REFUSED], 1, id="wrong address"),
        pytest.param([NOT_STARTED], 1, id="service has failed to start"),
        pytest.param([LOST, CommandError("invalid")], 1, id="refusal after an outage"),
        pytest.param([RUNNING, NOT_STARTED, REFUSED, RESPONSE], 0, id="restart while following"),
        pytest.param([BUSY, RUNNING, BUSY, RESPONSE, RESPONSE], 0, id="other deployment"),
        pytest.param(
            [BUSY, RUNNING, NOT_STARTED, NOT_STARTED, RUNNING, RESPONSE], 0, id="restart while waiting"
        ),
    ],
)
def test_deploy_waits_only_for_what_can_end(
    call: mock.Mock, monkeypatch: pytest.MonkeyPatch, responses: list[object], status: int
) -> None:
    monkeypatch.setattr("time.sleep", lambda seconds: None)
    call.side_effect = responses
    assert loadbalancer("deploy", "--wait", "--url", URL).returncode == status
    assert call.call_count == len(responses)


def test_retries_share_an_idempotency_key(call: mock.Mock) -> None:
    call.side_effect = [LOST, REFUSED, RESPONSE]
    assert loadbalancer("deploy", "--url", URL).returncode == 0
    (key,) = {one.kwargs["key"] for one in call.call_args_list[:3]}
    assert key


def test_retries_end(call: mock.Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "RECONNECT_TIMEOUT_SECONDS", 0.01)
    call.side_effect = LOST
    assert loadbalancer("deploy", "--url", URL).error_code is ErrorCode.ADMIN_API_UNAVAILABLE
