"""The shape of a problem, from the server's text to the terminal."""

import copy
import json

import click
import pytest

from loadbalancer.api.commands import Command
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.problems import Problem, Remedy, join_output, split_output
from loadbalancer.cli.commands.root import commands
from loadbalancer.cli.output import plan_notes, problems
from loadbalancer.cli.output.hints import CommandTarget, set_target
from loadbalancer.cli.output.messages import wrap_line
from loadbalancer.fleet.rules.exit_reasons import strip_log_tail
from tools.lint.suggested_commands import find_violations

PROBLEM = Problem(
    "shop has failed",
    Remedy("to keep it, set", "command = serve --replicas"),
    Remedy("to go on, run", Command("pause"), Command("up")),
    output=["  1 | secret --replicas", "\x1b[2J"],
)


def test_parts_reach_the_client_with_its_destination():
    sent = json.loads(json.dumps(copy.deepcopy(PROBLEM).as_dict()))
    with click.Context(commands):
        set_target(CommandTarget(destination="test", has_project=True))
        text = problems.format_problem(problems.read_problem(sent), "error: ")

    assert text.splitlines() == [
        "error: shop has failed",
        "      1 | secret --replicas",
        "    \\x1b[2J",
        "  To keep it, set: command = serve --replicas",
        "  To go on, run:",
        "    loadbalancer pause --destination test",
        "    loadbalancer up --destination test",
    ]


def test_flat_text_has_everything_and_its_output_stays_private():
    listed = [PROBLEM[command["start"] : command["end"]] for command in PROBLEM.commands]

    assert listed == ["loadbalancer pause", "loadbalancer up"]
    assert "\n" not in PROBLEM
    assert Problem(str(PROBLEM)).output == PROBLEM.output
    assert "secret" not in strip_log_tail(PROBLEM)


@pytest.mark.parametrize("lines", [[], ["a | b", "|"], ["a \\| b\\", "| c ", "  ^"]])
def test_output_survives_its_encoding(lines):
    assert split_output(join_output(lines)) == lines


def test_narrow_terminal_breaks_neither_output_nor_steps(monkeypatch):
    monkeypatch.setattr(problems, "find_width", lambda stream: 20)
    lines = problems.format_problem(PROBLEM).splitlines()

    assert {"    command = serve --replicas", "      1 | secret --replicas"} <= set(lines)
    assert [wrap_line(line, 20) for line in lines] == lines


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ('x = "run `loadbalancer up` again"', 1),
        ('x = f"to end it, run: loadbalancer {name}"', 1),
        ("x = f'run {Command(name)}'", 1),
        ('x = Remedy("run", Command("up"))', 0),
        ('x = "loadbalancer serve: the port is in use"', 0),
        ('"""Implements `loadbalancer up`."""', 0),
    ],
)
def test_lint_refuses_a_command_in_plain_text(tmp_path, source, count):
    (tmp_path / "module.py").write_text(source)
    assert len(list(find_violations(tmp_path))) == count


@pytest.mark.parametrize("yes", [False, True])
def test_confirmed_removal_prints_no_advice_for_its_containers(yes, capsys):
    finding = Finding(Kind.DELETES_FILES, "shop", "it has data", [Remedy("run", Command("pause"))], "data")
    with click.Context(commands) as context:
        context.params["yes"] = yes
        plan_notes.print_notes([finding.to_note()])

    output = capsys.readouterr().err
    assert "it has data" in output
    assert ("pause" in output) is not yes
