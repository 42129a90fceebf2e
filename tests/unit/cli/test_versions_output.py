"""What `loadbalancer versions` prints."""

import re
from typing import Any

import pytest
from rich.console import Console

from loadbalancer.cli.follow.project_changes import list_changes
from loadbalancer.cli.follow.versions import find_unserved, print_versions, render_versions

COMMIT = "0123456789abcdef" * 2 + "01234567"


def make_version(number: int, **fields: Any) -> Any:
    since = "2026-03-02T09:12:00Z"
    defaults = {"image": None, "command": "serve", "since": since, "current": False, "good": True}
    defaults |= {"changes": [], "commit": None, "commit_subject": None, "rejected": False}
    return {"version": number, "replicas": 0, **defaults, **fields}


def make_record(number: int, previous: int, state: str, cause: str | None = None, **fields: Any) -> Any:
    return {
        "version": number,
        "change_id": None,
        "from_version": previous,
        "state": state,
        "cause": cause,
        "has_failed": cause not in (None, "manual"),
        "reason": cause and "it exited",
        "output": "",
        "since": "2026-03-02T09:41:00Z",
        "started_at": None,
        "commit": None,
        "commit_subject": None,
        "changes": [],
        **fields,
    }


HISTORY: Any = {
    "lost": [],
    "versions": [
        make_version(3, current=True, commit=COMMIT, commit_subject="Add a [b]cart", folder="/state/3"),
        make_version(1),
    ],
    "deployments": [
        make_record(3, 1, "done"),
        make_record(2, 1, "rolled-back", "start_failed", commit=COMMIT, commit_subject="Take payments"),
    ],
}


def render(history: Any) -> str:
    console = Console(width=80, color_system=None)
    with console.capture() as capture:
        console.print(render_versions(history))
    return capture.get()


def test_shows_subjects_and_failed_versions_in_order() -> None:
    text = render(HISTORY)
    assert re.findall(r"(?m)^Version (\d)", text) == ["3", "2", "1"]
    assert all(words in text for words in ("Add a [b]cart", "Take payments", "it exited", COMMIT[:8]))
    assert COMMIT not in text
    assert "/state" not in text


def test_marks_a_version_whose_code_is_lost() -> None:
    history = {"versions": [make_version(2), make_version(1)], "lost": [1], "deployments": []}
    assert ["deleted" in paragraph for paragraph in render(history).split("Version ")[1:]] == [False, True]


def test_pipe_gets_only_versions_that_exist(capsys: pytest.CaptureFixture[str]) -> None:
    print_versions(HISTORY)
    output = capsys.readouterr()
    assert [line.split("\t")[0] for line in output.out.splitlines()] == ["3", "1"]
    assert "it exited" in output.err


def test_version_that_has_served_is_not_listed_as_failed() -> None:
    deployments = [
        make_record(6, 5, "replacing"),
        make_record(5, 4, "done"),
        make_record(3, 4, "rolled-back", "start_failed"),  # A rollback to version 3 has failed.
        make_record(4, 3, "done"),
    ]
    history: Any = {"versions": [make_version(6, good=False), make_version(5)], "deployments": deployments}
    assert list(find_unserved(history)) == [6]


def test_project_lists_each_change_once_across_its_services() -> None:
    def make_history(failure: str, **last_change: Any) -> Any:
        records = [
            make_record(2, 1, "done", change_id="a", since="2026-03-02T10:00:00Z"),
            make_record(
                3, 2, "rolled-back", failure, change_id="b", since="2026-03-02T11:00:00Z", reason=failure
            ),
            make_record(1, 2, "done", "manual", change_id="a", since="2026-03-02T12:00:00Z"),
        ]
        versions = [make_version(2, rejected=True), make_version(1, current=True)]
        return {
            "versions": versions,
            "deployments": records[::-1],
            "last_change": last_change or {"started_at": None},
        }

    scaled = {"id": None, "started_at": 2e9, "has_failed": False, "deployment": None, "keys": ["replicas"]}
    changes = list_changes(
        {"api": make_history("other_service_failed"), "web": make_history("start_failed", **scaled)}
    )

    assert [(change.result, list(change.services)) for change in changes] == [
        ("applied", ["web"]),
        ("rollback", ["api", "web"]),
        ("failed", ["api", "web"]),
        ("rolled back", ["api", "web"]),
        ("deployed", ["web"]),
        ("deployed", ["api"]),
    ]
    assert changes[2].reason == "start_failed"
