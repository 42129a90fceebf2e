"""Option parsing and progress output of `loadbalancer deploy`."""

import re
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import click
import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.commands.deploy import _parse_env_options
from loadbalancer.cli.commands.root import commands
from loadbalancer.cli.errors import CommandError, DetachedError, NotRunningError
from loadbalancer.cli.follow.change_progress import follow_changes, make_printers
from loadbalancer.cli.follow.deploy_progress import (
    FINAL_POLL_SECONDS,
    MAX_FINAL_POLLS,
    POLL_SECONDS,
    describe_deployment,
    describe_failing_replica,
    describe_failure,
    describe_rollback,
    follow_deployment,
    wait_for_deployment,
)
from loadbalancer.cli.follow.deployment_steps import DeploymentPrinter
from tests.support.cli.responses import (
    make_applied,
    make_deployment,
    make_history,
    make_rollback,
    make_status,
)


@pytest.fixture(autouse=True)
def serving_status(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a deployment, the client asks whether the service serves."""
    monkeypatch.setattr(AdminClient, "get_status", lambda client, **options: make_status("default"))
    monkeypatch.setattr(AdminClient, "check_pages", lambda client: {"checks": []})
    monkeypatch.setattr(AdminClient, "list_processes", lambda client: {"processes": []})


def test_bare_variable_is_inherited_or_unset(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("HERE", "2")
    monkeypatch.delenv("NOWHERE", raising=False)
    assert _parse_env_options(("A=1=1", "EMPTY=", "HERE", "NOWHERE")) == {
        "A": "1=1",
        "EMPTY": "",
        "HERE": "2",
        "NOWHERE": None,
    }
    with pytest.raises(click.UsageError, match="NAME=VALUE"):
        _parse_env_options(("=1",))


@pytest.mark.wording
def test_formats_deployment_line() -> None:
    assert (
        describe_deployment(make_deployment("rolled-back", reason="it died"))
        == "deployment of version 2 (shop:2): rolled-back, 0 of 3 replicas have it; it died"
    )

    restored = make_deployment("done", reason="a user asked for it") | {"cause": "manual"}
    assert describe_deployment(restored).endswith("; a user rolled back to this version")


@pytest.mark.wording
@pytest.mark.parametrize(("cause", "says_failed"), [("start_failed", True), ("manual", False)])
def test_only_an_automatic_rollback_is_called_a_failure(cause: str, says_failed: bool) -> None:
    state = make_deployment("rolled-back") | {"cause": cause}

    assert ("failed" in describe_deployment(state)) is says_failed
    assert ("failed" in describe_failure(state, is_rollback=False)) is says_failed


def test_polls_faster_for_a_while_from_the_last_replica_on(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    monkeypatch.setattr("time.sleep", pauses.append)
    last = make_deployment("replacing", 2)
    last["baked"] = True
    states = [*[last] * (MAX_FINAL_POLLS + 1), make_deployment("done", 3)]

    follow_deployment(make_deployment("baking", 1), iter(states).__next__)

    assert pauses == [POLL_SECONDS, *[FINAL_POLL_SECONDS] * MAX_FINAL_POLLS, POLL_SECONDS]


@pytest.mark.wording
def test_follow_prints_each_step_once_and_survives_restart(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("time.sleep", lambda seconds: None)
    answers: Iterator[Any] = iter(
        [
            make_deployment("replacing"),
            NotRunningError("restarting"),
            NotRunningError("restarting"),
            make_deployment("baking", 1),
            make_deployment("baking", 1),
            make_deployment("done", 3),
        ]
    )

    def look(*args: object, **options: object) -> Any:
        answer = next(answers)
        if isinstance(answer, Exception):
            raise answer
        return answer

    monkeypatch.setattr(AdminClient, "send", look)
    assert wait_for_deployment(make_deployment("replacing"), AdminClient(""), "done") == 0
    steps = re.findall(r"  (.*?) +\d+\.\d s\n", capsys.readouterr().err)
    assert steps == ["started version 2", "monitored version 2", "replaced 3 of 3 replicas"]


@pytest.mark.wording
@pytest.mark.parametrize(
    ("stage", "fields", "is_rolled_back"),
    [
        ("rolled-back", {"cause": "start_failed"}, True),
        ("rolled-back", {"cause": "superseded"}, False),
        ("rolled-back", {"cause": "start_failed", "from": None}, False),
        ("failed", {"cause": "start_failed"}, False),
    ],
)
def test_failure_says_whether_it_has_rolled_back(
    stage: str, fields: dict[str, object], is_rolled_back: bool
) -> None:
    with pytest.raises(CommandError) as failure:
        wait_for_deployment(make_deployment(stage, reason="it died") | fields, AdminClient(""), "done")
    assert ("Version 1 is still serving" in str(failure.value)) == is_rolled_back


@pytest.mark.wording
@pytest.mark.parametrize("outcome", ["serving", "down"])
def test_failure_waits_for_the_previous_version(outcome: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.sleep", lambda seconds: None)
    states = ["starting", "starting", outcome]

    def get_status(client: AdminClient, **options: object) -> Any:
        state = states.pop(0) if len(states) > 1 else states[0]
        return make_status("shop", state=state, up=int(state == "serving"))

    monkeypatch.setattr(AdminClient, "get_status", get_status)
    monkeypatch.setattr(AdminClient, "list_processes", mock.Mock(side_effect=CommandError("it is gone")))
    with pytest.raises(CommandError) as failure:
        wait_for_deployment(make_deployment("rolled-back", reason="it died"), AdminClient(""), "done")
    assert (states, "still serving" in str(failure.value)) == ([outcome], outcome == "serving")


FAILED_CHECK = {"outcome": "failed", "message": "GET /: 500", "output": "KeyError", "seconds": 0.1}


@pytest.mark.wording
@pytest.mark.parametrize(
    "fields", [{"cause": "check_failed", "checks": [FAILED_CHECK]}, {"cause": "replica_down"}]
)
def test_failure_is_printed_once(fields: dict[str, object], capsys: pytest.CaptureFixture[str]) -> None:
    state = make_deployment("rolled-back", reason="GET /: 500; last output: KeyError") | fields
    state["failure"] = {"summary": "GET /: 500", "output": "KeyError"}
    with pytest.raises(CommandError) as failure:
        wait_for_deployment(state, AdminClient("").for_service("shop"), "done")
    output = capsys.readouterr().err + str(failure.value)
    assert (output.count("GET /: 500"), output.count("KeyError")) == (1, 1)
    assert "no visitors" not in output  # Calls by the service's name may have reached it.
    assert output.endswith("loadbalancer logs --version 2 --service shop")


@pytest.mark.wording
@pytest.mark.parametrize(
    ("stage", "ending"), [("rolling-back", "version 1 (commit 01234567)."), ("replacing", "version 2.")]
)
def test_rollback_names_the_restored_version(stage: str, ending: str) -> None:
    versions: Any = [{"version": 1, "commit": "0123456789"}, {"version": 2, "commit": None}]
    assert describe_rollback(make_deployment(stage), versions, "shop") == f"shop is back at {ending}"


@pytest.mark.parametrize("later", [{}, {"save_error": "no space left"}])
def test_rollback_succeeds_only_once_it_is_saved(
    later: dict[str, str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    state = make_deployment("rolled-back") | {"cause": "manual"}
    responses = [make_rollback(), make_rollback(state | {"saving": True}), make_history(), state | later]
    monkeypatch.setattr(AdminClient, "send", mock.Mock(side_effect=responses))

    expectation = pytest.raises(CommandError, match=r"no space left\n.*version 2") if later else nullcontext()
    with expectation as failure:
        commands(["rollback", "--url", "unix:/absent"], standalone_mode=False)

    assert failure is None or failure.value.code is ErrorCode.STORAGE_ERROR
    assert "version 1" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("is_terminal", "answer", "options", "restores"),
    [
        (True, True, [], True),
        (True, False, [], False),
        (False, True, [], False),
        (False, False, ["--restore-access"], True),
    ],
)
def test_rollback_loosens_a_control_only_if_the_user_agrees(
    is_terminal: bool, answer: bool, options: list[str], restores: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    undo = mock.Mock(return_value=make_rollback(stricter_controls=["allow"]))
    monkeypatch.setattr(AdminClient, "undo_change", undo)
    monkeypatch.setattr("sys.stdin", mock.Mock(isatty=lambda: is_terminal))
    monkeypatch.setattr(click, "confirm", lambda *_, **__: answer)

    commands(["rollback", "--url", "unix:/absent", *options], standalone_mode=False)

    dry_run, real = (call.args[0] for call in undo.call_args_list)
    assert (dry_run["check"], real["restore_access"]) == (True, restores)


@pytest.mark.parametrize("command", ["deploy", "rollback", "apply serve.toml"])
@pytest.mark.parametrize(
    ("later", "can_abort"),
    [
        (make_deployment("replacing"), True),
        (make_deployment("rolling-back"), False),
        (make_deployment("done"), False),
        (TimeoutError(), False),
        (KeyboardInterrupt(), False),
    ],
)
def test_interrupt_suggests_a_rollback_only_for_a_running_deployment(
    command: str, later: object, can_abort: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "serve.toml").write_text("replicas = 2")
    plan = [make_rollback()] if command == "rollback" else []
    monkeypatch.setattr(AdminClient, "_fetch_notes", lambda *_: [])
    monkeypatch.setattr(AdminClient, "send", mock.Mock(side_effect=[*plan, KeyboardInterrupt(), later]))

    with pytest.raises(DetachedError, match="continues") as interrupted:
        commands([*command.split(), "--url", "unix:/absent"], standalone_mode=False)

    suggested = re.findall(r"loadbalancer rollback (\S*).* --url unix:/absent", interrupted.value.message)
    assert suggested == (["1"] if can_abort else [])


def test_interrupted_change_prints_the_finished_services(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    responses = [make_deployment("done", 3), make_deployment("replacing"), KeyboardInterrupt()]
    monkeypatch.setattr("time.sleep", lambda seconds: None)
    monkeypatch.setattr(AdminClient, "send", mock.Mock(side_effect=responses))
    applied = make_applied(deploying=["api", "blog"])
    with pytest.raises(KeyboardInterrupt):
        follow_changes(applied, AdminClient(""), make_printers(applied["deploying"]))
    (line,) = capsys.readouterr().out.splitlines()
    assert "api" in line


@pytest.mark.wording
def test_several_services_report_in_the_order_of_time(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    returned = make_deployment("rolled-back", reason="the change of api has failed")
    states = {
        "api": [
            make_deployment("replacing"),
            make_deployment("baking"),
            make_deployment("rolled-back", reason="it died") | {"cause": "replica_down"},
        ],
        "web": [make_deployment("baking"), returned | {"cause": "other_service_failed"}],
    }

    def get_deployment(client: AdminClient, *arguments: object, **options: object) -> Any:
        remaining = states[client.service]
        return remaining.pop(0) if len(remaining) > 1 else remaining[0]

    monkeypatch.setattr("time.sleep", lambda seconds: None)
    monkeypatch.setattr(AdminClient, "get_deployment", get_deployment)
    applied = make_applied(deploying=["api", "web"], deployments={"api": 7, "web": 7})

    bystander, culprit = follow_changes(applied, AdminClient(""), make_printers(applied["deploying"]))

    assert re.findall(r"(\w+): started", capsys.readouterr().err) == ["web", "api"]
    assert bystander.startswith("Version 2 of web was withdrawn")
    assert culprit.startswith("Version 2 of api failed")


@pytest.mark.wording
def test_wait_for_websockets_and_dependents_are_printed_once(capsys):
    waiting = make_deployment("replacing") | {"waits_for_websockets": True}
    done = make_deployment("done") | {"dependents": ["front"]}

    printer = DeploymentPrinter()
    for state in (waiting, waiting, done, done):
        printer.show(state)

    output = capsys.readouterr().err
    assert (output.count("WebSockets"), output.count("loadbalancer restart --service front")) == (1, 1)


@pytest.mark.parametrize(("replica", "trouble"), [("shop-worker-1", "it has exited"), (None, "")])
def test_status_of_a_deployment_names_only_a_failing_replica_of_its_service(monkeypatch, replica, trouble):
    problems = [
        {"services": ["api"], "replica": "api-1", "trouble": "it hangs"},
        {"services": ["shop"], "replica": replica, "trouble": "it has exited"},
    ]
    monkeypatch.setattr(AdminClient, "get_status", lambda _: {"service": "shop", "problems": problems})

    assert describe_failing_replica(AdminClient("")) == trouble


@pytest.mark.wording
@pytest.mark.parametrize(
    ("counts", "text"),
    [
        ({"requests": 0}, "no requests"),
        ({}, "143 requests, none failed"),
        ({"client_errors": 12}, "143 requests, 12 got 4xx"),
        ({"failures": 1, "client_errors": 12}, "143 requests, 1 failed, 12 got 4xx"),
    ],
)
def test_monitoring_step_says_what_it_saw(capsys, counts, text):
    printer = DeploymentPrinter()
    for stage in ("baking", "done"):
        printer.show(make_deployment(stage) | {"evidence": {"requests": 143, "failures": 0, **counts}})

    assert f"monitored version 2: {text}" in capsys.readouterr().err


@pytest.mark.wording
@pytest.mark.parametrize("cause", ["manual", None])
def test_warning_after_a_rollback_names_the_version_to_return_to(capsys, cause):
    evidence = {"requests": 0, "failures": 0, "warning": "GET /cart"}
    DeploymentPrinter().show(make_deployment("done") | {"cause": cause, "evidence": evidence})
    assert ("to version 1" in " ".join(capsys.readouterr().err.split())) is bool(cause)


@pytest.mark.parametrize("stage", ["baking", "replacing"])
def test_reason_for_waiting_and_warning_are_printed_once(capsys, stage):
    counts = {"requests": 987, "failures": 1}
    waiting = make_deployment(stage) | {"evidence": counts | {"wait_reason": "GET /early"}}
    done = make_deployment("done") | {"evidence": counts | {"warning": "GET /late"}}

    printer = DeploymentPrinter()
    for state in (waiting, waiting, done, done):
        printer.show(state)

    output = capsys.readouterr().err
    assert [output.count(text) for text in ("/early", "987", "/late")] == [1, 1, 1]
