"""When `deploy` and `rollback` ask before they send their request."""

from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.plan import make_data_note
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.client.resumable_transfer import ResumableTransfer
from loadbalancer.cli.commands.deploy import deploy
from loadbalancer.cli.commands.rollback import rollback
from loadbalancer.cli.errors import CommandError
from tests.support.cli.responses import make_rollback

NOTE = make_data_note("notes", "leaves_files", "/rows.db would be deleted")


def run(name: str, *arguments: str, plan: dict[str, Any]) -> tuple[bool, str]:
    """Return whether a command has sent its request, and its warnings up to that point."""
    send = Mock(side_effect=SystemExit)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AdminClient, "deploy", send)
        patch.setattr(AdminClient, "plan_deploy", Mock(side_effect=[plan["notes"]]))
        patch.setattr(
            AdminClient,
            "undo_change",
            lambda _, request, consent="": plan if request.get("check") else send(),
        )
        command = {"deploy": deploy, "rollback": rollback}[name]
        result = CliRunner().invoke(
            command, ["--url=docker://shop-notes-1", *arguments], catch_exceptions=False
        )
    return send.called, result.stderr


@pytest.mark.parametrize("command", ["deploy", "rollback"])
@pytest.mark.parametrize("arguments", [[], ["--yes"]])
def test_data_needs_confirmation(command: str, arguments: list[str]) -> None:
    is_sent, output = run(command, *arguments, plan={**make_rollback(), "notes": [NOTE]})
    assert is_sent == bool(arguments)
    assert "/rows.db" in output


@pytest.mark.parametrize("command", ["deploy", "rollback"])
def test_a_dry_run_names_the_data_and_sends_nothing(command: str) -> None:
    is_sent, output = run(command, "--dry-run", "--yes", plan={**make_rollback(), "notes": [NOTE]})
    assert not is_sent
    assert "/rows.db" in output


def test_yes_does_not_let_a_rollback_open_a_path() -> None:
    is_sent, output = run(
        "rollback", "--yes", plan={**make_rollback(), "notes": [{**NOTE, "cost": "access"}]}
    )
    assert not is_sent
    assert "--restore-access" in output


def test_a_dry_run_of_a_rollback_asks_nothing() -> None:
    is_sent, output = run("rollback", "--dry-run", plan={**make_rollback(), "notes": [NOTE]})
    assert not is_sent
    assert "--yes" not in output


def test_a_person_may_let_a_rollback_open_a_path(monkeypatch) -> None:
    monkeypatch.setattr("loadbalancer.cli.commands.rollback._Choices.can_ask", True)
    monkeypatch.setattr("loadbalancer.cli.output.plan_notes.has_terminal", lambda: True)
    monkeypatch.setattr("click.confirm", lambda *_, **__: True)

    assert run("rollback", plan={**make_rollback(), "notes": [{**NOTE, "cost": "access"}]})[0]


def test_yes_does_not_cover_a_path_that_opens_after_the_plan(monkeypatch) -> None:
    consents = []

    def undo_change(_, request, consent=""):
        if request.get("check"):
            return {**make_rollback(), "notes": [{**NOTE, "cost": "access"}] * len(consents)}
        consents.append(consent)
        raise CommandError("refused", code=ErrorCode.CONFIRMATION_REQUIRED)

    monkeypatch.setattr(AdminClient, "undo_change", undo_change)
    result = CliRunner().invoke(rollback, ["--url=docker://shop-notes-1", "--yes"], catch_exceptions=False)

    assert "data" in consents[0]
    assert "access" not in consents[0]
    assert "--restore-access" in result.stderr


def test_the_deployment_of_an_upload_carries_the_consent(monkeypatch) -> None:
    monkeypatch.setattr(ResumableTransfer, "_post", post := Mock())
    ResumableTransfer(Mock()).deploy({}, "notes:data")

    assert post.call_args.args[0] == "/lb/deploy?consent=notes:data"
