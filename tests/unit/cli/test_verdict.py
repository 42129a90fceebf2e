"""Which trouble fails a command, and how long it waits for a service whose change is done."""

from contextlib import nullcontext
from typing import Any
from unittest.mock import Mock

import click
import pytest

from loadbalancer.api.status import StatusProblem
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.commands.operator import operator_commands
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.follow import status_verdict
from loadbalancer.cli.follow.verdict import is_starting, judge_result
from tests.support.cli.responses import (
    make_status,
    make_summary,
)
from tests.support.verdicts import COMMANDS

WITHOUT_A_VERSION = {
    *("backup", "certificates", "client", "cron", "dashboard", "env", "exec", "get", "init", "jobs", "logs"),
    *("rep", "ring", "run", "services", "status", "versions"),
    *(
        "add",
        "destroy",
        "down",
        "forget",
        "hot-restart",
        "revert-upgrade",
        "pause",
        "restart",
        "resume",
        "rm",
        "scale",
        "setup",
    ),
}
"""The commands that only read or run something, and those that change a server but choose no version."""


def test_every_command_that_chooses_a_version_is_in_the_table() -> None:
    names = operator_commands.list_commands(click.Context(operator_commands))
    assert set(names) - WITHOUT_A_VERSION == set(COMMANDS)


@pytest.mark.parametrize(
    ("state", "page", "role", "result"),
    [
        ("failing", "passed", "changed", "serves"),
        ("failing", "passed", "unchanged", "serves"),
        ("failing", "passed", "must serve", "serves"),
        ("failing", None, "must serve", "fails"),
        ("failing", "warning", "must serve", "fails"),
        ("busy", None, "must serve", "fails"),
        ("busy", None, "changed", "serves"),
        ("serving", "failed", "changed", "fails"),
        ("serving", "failed", "unchanged", "warns"),
        ("serving", "failed", "must serve", "fails"),
        ("serving", "warning", "changed", "serves"),
        ("down", "passed", "unchanged", "fails"),
    ],
)
def test_only_present_trouble_of_a_changed_service_fails(
    state: str,
    page: str | None,
    role: str,
    result: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    status = make_status("shop", state=state, up=int(state != "down"))
    checks = (
        [{"outcome": page, "status": 500 if page == "failed" else 200, "message": "GET /"}] if page else []
    )
    monkeypatch.setattr(AdminClient, "get_status", lambda client, **options: status)
    monkeypatch.setattr(AdminClient, "check_pages", lambda client: {"checks": checks})
    monkeypatch.setattr(AdminClient, "list_processes", lambda client: {"processes": []})
    changed, unchanged = (["shop"], []) if role == "changed" else ([], ["shop"])

    with pytest.raises(CommandError) if result == "fails" else nullcontext():
        judge_result(AdminClient(""), changed, unchanged, must_serve=role == "must serve")

    output = capsys.readouterr()
    assert bool(output.out) is (result == "serves")
    assert output.err or result != "warns"


@pytest.mark.wording
@pytest.mark.parametrize(
    ("fields", "page", "proxy", "verdict"),
    [
        ({}, "passed", "", "unchanged"),
        ({}, "failed", "", "Not serving"),
        ({}, "warning", "", "Serving, but something needs attention"),
        ({}, "passed", "nginx has exited", "Not serving"),
        ({"state": "paused"}, "failed", "nginx has exited", "unchanged"),
        ({"state": "failing", "level": "bad"}, "passed", "", "Serving, but something needs attention"),
        ({"state": "failing", "level": "bad"}, "warning", "", "unchanged"),
        ({"state": "impaired", "workers": [{"desired": 1, "up": 0}]}, "passed", "", "unchanged"),
        ({"state": "impaired", "workers": [{"desired": 1, "up": 0}]}, "failed", "", "Not serving"),
        (
            {"state": "impaired", "has_web": False, "workers": [{"desired": 1, "up": 0}]},
            "",
            "",
            "Not serving",
        ),
        ({"workers": [{"desired": 1, "up": 0}]}, "passed", "", "unchanged"),
    ],
)
def test_status_judges_as_up_does(
    fields: Any, page: str, proxy: str, verdict: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    fields = {"level": "good"} | fields
    report = make_status("shop", **fields) | {"level": fields["level"], "verdict": "unchanged"}
    if fields.get("state") == "impaired":
        report["problems"][0]["replica"] = "shop-worker-1"
    check_pages = Mock(return_value={"checks": [{"outcome": page, "status": 500, "message": "GET /"}]})
    monkeypatch.setattr(AdminClient, "check_pages", check_pages)
    monkeypatch.setattr(status_verdict, "find_proxy_failure", lambda address, timeout: proxy)

    status_verdict.StatusJudge(AdminClient(""), is_service_named=True, is_project=True).judge(report)

    assert report["verdict"] == verdict
    assert not proxy or report["problems"][0]["trouble"] == proxy
    assert all(problem.keys() == StatusProblem.__required_keys__ for problem in report["problems"])


@pytest.mark.parametrize(
    ("problems", "waits"),
    [([], True), ([{"replica": None}], True), ([{"replica": "web-jobs-1"}], False)],
    ids=["no problem", "a failing healthcheck", "the worker has failed"],
)
def test_only_a_failed_replica_ends_the_wait_for_a_worker(problems: Any, waits: bool) -> None:
    row = make_summary("web", state="impaired" if problems else "serving", workers=[{"desired": 1, "up": 0}])
    assert is_starting(row, problems) is waits


@pytest.mark.wording
@pytest.mark.parametrize("code", [500, 503])
def test_advice_for_503_names_the_maintenance_mode_of_the_application(code, monkeypatch):
    checks = [{"outcome": "failed", "status": code, "message": "GET /"}]
    monkeypatch.setattr(AdminClient, "get_status", lambda client, **options: make_status("shop"))
    monkeypatch.setattr(AdminClient, "check_pages", lambda client: {"checks": checks})

    with pytest.raises(CommandError) as caught:
        judge_result(AdminClient(""), [], ["shop"], must_serve=True)
    assert ("maintenance" in caught.value.message) is (code == 503)
