"""The one shape of a problem: what has failed, the program's own lines, and the remedies. No I/O.

The log and the saved state take a problem as one line of text. The command line and the
dashboard show its parts, which a response has as `problem`, beside that text.

Only the line is stored, so after a restart the remedies of a stored reason are part of its summary.
"""

from collections.abc import Iterable, Sequence
from typing import Self

from typing_extensions import TypedDict

from loadbalancer.api.commands import Command, Message, SuggestedCommand, list_commands

OUTPUT_SEPARATOR = "; last output: "
"""Precedes a program's output in a line of text. Public endpoints cut the text off there."""

_LINE_SEPARATOR = " | "


class MessageSchema(TypedDict):
    """A text, and the commands that it suggests."""

    text: str
    commands: list[SuggestedCommand]


class RemedySchema(TypedDict):
    """One way to solve a problem. Each step is a command or a line for a file, which a user can paste."""

    advice: MessageSchema
    steps: list[MessageSchema]


class ProblemSchema(TypedDict):
    """The parts of a problem. `output` has a program's own lines, which may contain secrets."""

    summary: MessageSchema
    output: list[str]
    remedies: list[RemedySchema]


class Remedy(Message):
    """One way to solve a problem, as in `Remedy("to end the pause, run", Command("resume"))`.

    Args:
        advice: A clause in lower case, without final punctuation.
        steps: What the user can paste, in order: commands, or lines for a file.
    """

    advice: str
    steps: Sequence[Message]

    def __new__(cls, advice: str, *steps: str | Command) -> Self:
        """Create the line of text, which has each step in backticks."""
        parts: list[str | Command] = [advice]
        for index, step in enumerate(steps):
            parts += [", then `" if index else " `", step, "`"]

        remedy = super().__new__(cls, *parts)
        remedy.advice = advice
        remedy.steps = [Message(step) for step in steps]
        return remedy


class Remedies(Message):
    """Several remedies as one text. Each is a `Remedy`, only its advice, further `Remedies`, or empty."""

    items: Sequence[Remedy]

    def __new__(cls, *texts: str) -> Self:
        """Join the remedies with semicolons."""
        items: list[Remedy] = []
        for text in filter(None, texts):
            if isinstance(text, Remedies):
                items += text.items
            else:
                items.append(text if isinstance(text, Remedy) else Remedy(text))

        parts = [part for item in items for part in ("; ", item)]
        remedies = super().__new__(cls, *parts[1:])
        remedies.items = items
        return remedies


class Problem(Message):
    """A failure, a warning or a question. Like any `Message`, it loses its parts in a string operation.

    Args:
        summary: What has failed. The new problem extends a `Problem`, or a text that ends with output.
        remedies: The arguments of `Remedies`.
        output: The program's own lines.
    """

    summary: str
    remedies: Sequence[Remedy]
    output: Sequence[str]

    def __new__(cls, summary: str, *remedies: str, output: Sequence[str] = ()) -> Self:
        """Create the line of text, which ends with the output."""
        if isinstance(summary, Problem):
            remedies = (*summary.remedies, *remedies)
            output = output or summary.output
            summary = summary.summary
        elif OUTPUT_SEPARATOR in summary:
            summary, _, encoded = summary.partition(OUTPUT_SEPARATOR)
            output = output or split_output(encoded)

        advice = Remedies(*remedies)
        tail = OUTPUT_SEPARATOR + join_output(output) if output else ""
        problem = super().__new__(cls, summary, "; " if advice else "", advice, tail)
        problem.summary = summary
        problem.remedies = advice.items
        problem.output = output
        return problem

    def wrap(self, prefix: str = "", suffix: str = "") -> "Problem":
        """Return this problem with text around its summary."""
        return Problem(Message(prefix, self.summary, suffix), *self.remedies, output=self.output)

    def as_dict(self) -> ProblemSchema:
        """Return the parts as the admin API sends them."""
        remedies = [
            RemedySchema(advice=_serialize(remedy.advice), steps=[_serialize(step) for step in remedy.steps])
            for remedy in self.remedies
        ]
        return ProblemSchema(summary=_serialize(self.summary), output=list(self.output), remedies=remedies)


def _serialize(text: str) -> MessageSchema:
    return MessageSchema(text=text, commands=list_commands(text))


def join_output(lines: Iterable[str]) -> str:
    """Encode a program's lines as one, which is how every release stores and sends an `output` field.

    The program's own bars are escaped, so that `split_output` returns exactly these lines.
    """
    return _LINE_SEPARATOR.join(line.replace("|", r"\|") for line in lines)


def split_output(output: str) -> list[str]:
    """Return the lines of an `output` field."""
    return [line.replace(r"\|", "|") for line in output.split(_LINE_SEPARATOR)] if output else []
