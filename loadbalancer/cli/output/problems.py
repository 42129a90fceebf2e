"""Lays out a problem in the same way for every command:

    shop-1 failed to start: exited with code 1
        ModuleNotFoundError: No module named 'flask'
      Add the missing package to the project's dependencies
      To deploy again, run: loadbalancer up

On a terminal, sentences wrap between words. A program's line and a step to paste are never broken.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import IO, TYPE_CHECKING

from loadbalancer.api.problems import (
    MessageSchema,
    Problem,
    ProblemSchema,
    Remedy,
)
from loadbalancer.cli.output.hints import complete_commands
from loadbalancer.cli.output.messages import VERBATIM_INDENT, find_width, wrap_line
from loadbalancer.util.printable import make_printable

if TYPE_CHECKING:
    from loadbalancer.api.status import StatusProblem


def read_problem(schema: ProblemSchema, services: Sequence[str] = ()) -> Problem:
    """Return a problem that the server has sent. `complete_commands` explains `services`."""

    def read(message: MessageSchema) -> str:
        return complete_commands(message["text"], message["commands"], services)

    # A step without a command of ours is a line for a file, in which no flag may turn into a key.
    remedies = []
    for remedy in schema["remedies"]:
        steps = [read(step) if step["commands"] else step["text"] for step in remedy["steps"]]
        remedies.append(Remedy(read(remedy["advice"]), *steps))

    return Problem(read(schema["summary"]), *remedies, output=schema["output"])


def read_status_problem(problem: StatusProblem) -> Problem:
    """Return the parts of a problem of `/lb/status`."""
    return read_problem(problem["problem"], problem["services"])


def format_problem(problem: str, prefix: str = "", stream: IO[str] | None = None) -> str:
    """Return the lines of a problem, with control characters made printable.

    Args:
        problem: A `Problem`, or only its summary.
        prefix: Precedes the summary, such as "warning: ".
        stream: Where the lines will be printed. The default is standard error.
    """
    problem = Problem(problem)
    width = find_width(stream or sys.stderr)

    lines = [wrap_line(make_printable(prefix + problem.summary), width)]
    lines += [VERBATIM_INDENT + make_printable(line) for line in problem.output]
    for remedy in problem.remedies:
        lines += _format_remedy(remedy, width)
    return "\n".join(lines)


def print_problem(problem: str, prefix: str = "") -> None:
    """Print the result of `format_problem` to standard error."""
    print(format_problem(problem, prefix), file=sys.stderr, flush=True)


def _format_remedy(remedy: Remedy, width: int) -> list[str]:
    advice = make_printable(f"  {remedy.advice[:1].upper()}{remedy.advice[1:]}")
    steps = [make_printable(step) for step in remedy.steps]

    # Advice may end with a path or a command, into which a period would be copied.
    if not steps:
        return [wrap_line(advice, width)]

    line = f"{advice}: {steps[0]}"
    if len(steps) == 1 and len(line) <= width:
        return [line]
    return [wrap_line(f"{advice}:", width), *(VERBATIM_INDENT + step for step in steps)]
