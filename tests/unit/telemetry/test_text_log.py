"""The log for people, and the choice between it and JSON."""

import json
import subprocess
import sys
from typing import Any

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.services import is_sample_or_variant
from loadbalancer.telemetry.logs import COMPOSE_COLUMNS, TEXT_FOR_SAMPLES_VARIABLE
from loadbalancer.telemetry.text_log import TextStyle, format_record

NAME = "Server-956-539"
TIME = "2026-01-31T12:00:00.250000Z"
WATCHED = TextStyle(columns=COMPOSE_COLUMNS)


def format_lines(code: LogCode, style: TextStyle = WATCHED, **fields: Any) -> list[str]:
    record = {"timestamp": TIME, "level": "info", "event": "something happened", "code": code, **fields}
    return format_record(record, style).split("\n")


@pytest.mark.parametrize(
    ("code", "fields", "shown"),
    [
        (LogCode.REPLICA_UP, {"replica": NAME, "restarts": 1, "seconds": 1.14}, [NAME, "1.1"]),
        (
            LogCode.REPLICA_DOWN,
            {
                "level": "warning",
                "replica": NAME,
                "version": 1,
                "reason": "killed by SIGKILL (exit code 137)",
            },
            ["warning", NAME, "SIGKILL"],
        ),
        (
            LogCode.REPLICAS_ADDED,
            {"hostnames": [NAME, NAME], "seconds": 12, "keys_moved": 0.3963},
            [NAME, "40"],
        ),
        (LogCode.REPLICAS_REMOVED, {"hostnames": [NAME] * 7, "seconds": 0.3}, ["7", "0.3"]),
        (
            LogCode.SERVING,
            {"url": "http://0.0.0.0:5000", "published_url": "http://127.0.0.1:8080", "backend": "docker"},
            ["127.0.0.1:8080"],
        ),
        (LogCode.DESIRED_STATE_RETAINED, {"replicas": 4, "version": 1, "remedy": "rm " * 50}, ["--fresh"]),
        (LogCode.REPLICA_OUTPUT, {"service": "shop", "replica": "release", "line": "done"}, ["shop", "done"]),
        (LogCode.CHANGE_REQUESTED, {"more": 12, "seconds": 10.0}, ["12"]),
    ],
)
def test_ordinary_event_takes_one_line(code: LogCode, fields: dict[str, Any], shown: list[str]) -> None:
    (line,) = format_lines(code, **fields)
    assert all(text in line for text in shown), line


def test_problem_keeps_every_field_and_its_command_whole() -> None:
    command = "loadbalancer deploy --folder FOLDER --service shop"
    fields: dict[str, Any] = {
        "service": "shop",
        "reason": "the disk is full " * 10,
        "output": "No space left",
        "remedy": f"free some space on the disk of this server, and then run: {command}",
        "volume": "shop_data",
        "exception": "Traceback (most recent call last):\nOSError: 28",
    }
    lines = format_lines(LogCode.VOLUME_MISSING, level="error", **fields)

    assert max(map(len, lines)) <= COMPOSE_COLUMNS
    assert any(command in line for line in lines)
    words = " ".join(" ".join(lines).split())
    for value in (*fields.values(), "error", LogCode.VOLUME_MISSING):
        assert " ".join(value.split()) in words


def test_record_in_a_file_has_the_date_and_is_not_folded() -> None:
    (line,) = format_lines(LogCode.CHANGE_REJECTED, TextStyle(), reason="long " * 100)
    assert line.startswith(TIME)


@pytest.mark.parametrize(
    ("code", "field"),
    [(LogCode.REPLICA_OUTPUT, "line"), (LogCode.REPLICA_EJECTED, "reason"), (LogCode.LOGIN, "client")],
)
def test_control_characters_are_escaped(code: LogCode, field: str) -> None:
    (line,) = format_lines(code, WATCHED, replica=NAME, **{field: "a\nb\x1b[2J"})
    assert line.isprintable()


@pytest.mark.wording
def test_start_without_a_service_names_the_next_command() -> None:
    lines = format_lines(LogCode.READY, url="http://127.0.0.1:5000", services=0, replicas=0, desired=0)
    assert any("loadbalancer up" in line for line in lines)


@pytest.mark.wording
@pytest.mark.parametrize("is_invalid", [True, False])
def test_start_with_an_invalid_configuration_says_so(is_invalid: bool) -> None:
    lines = format_lines(LogCode.READY, url="", invalid_config=is_invalid, services=1, replicas=1, desired=1)
    assert ("configuration" in lines[1]) is is_invalid


def test_start_says_how_to_open_a_dashboard_that_needs_the_token():
    fields = {"services": 1, "replicas": 1, "desired": 1, "url": "http://x/", "dashboard": "http://x/lb/"}
    remedy = "run `loadbalancer dashboard`"

    assert format_lines(LogCode.READY, **fields)[-1].endswith("http://x/lb/")
    assert format_lines(LogCode.READY, **fields, dashboard_remedy=remedy)[-1].endswith(remedy)


def test_start_in_maintenance_mode_says_so() -> None:
    counts: dict[str, Any] = {"services": 1, "replicas": 1, "desired": 1}
    lines = format_lines(LogCode.READY, url="http://127.0.0.1:5000", in_maintenance=["shop"], **counts)
    assert any("shop" in line and "loadbalancer resume" in line for line in lines)


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        (ServiceSpec(), True),
        (ServiceSpec(command="python -m server likes"), True),
        (ServiceSpec(command="python -m server", image="shop"), False),
        (ServiceSpec(command="python -m server_of_mine"), False),
    ],
)
def test_only_the_bundled_programs_are_samples(spec: ServiceSpec, expected: bool) -> None:
    assert is_sample_or_variant(spec) is expected


PROGRAM = """
import structlog
from loadbalancer.telemetry import logs

logs.configure("auto", "info", runs_samples=True)
log = structlog.get_logger()
log.info("first")
logs.switch_sample_log_to_json()
log.info("second")
logs.get_stderr_stream().close()
"""


def test_text_for_the_samples_ends_when_an_application_is_deployed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(TEXT_FOR_SAMPLES_VARIABLE, "1")
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)

    first, second = done.stderr.splitlines()
    assert first.endswith("  First")
    assert json.loads(second)["event"] == "second"
