"""Keeps important warnings in a command's last lines, where the reader of a script's log looks."""

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from typing import Any, TextIO, cast

import click

from loadbalancer.cli.output.messages import print_warning


@dataclass
class _FinalWarnings:
    lines: list[str] = field(default_factory=list)
    has_later_output: bool = False

    def repeat(self) -> None:
        # The context also closes while an error propagates, and the change is then not in effect.
        if not self.has_later_output or sys.exception() is not None:
            return

        # A rollback gets the same note with its plan and with its deployment.
        sys.stdout.flush()
        for line in dict.fromkeys(self.lines):
            print_warning(line)


class _WatchedStream:
    """Passes everything on to a stream, and records that there was output."""

    def __init__(self, stream: TextIO, warnings: _FinalWarnings) -> None:
        self._stream = stream
        self._warnings = warnings

    def write(self, text: str) -> int:
        self._warnings.has_later_output |= bool(text)
        return self._stream.write(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextmanager
def repeat_at_end(lines: Iterable[str]) -> Iterator[None]:
    """Repeat the warnings that the block prints when the command ends, if other output has followed them."""
    context = click.get_current_context(silent=True)
    if context is None:
        yield
        return

    warnings = context.meta.get(__name__)
    if warnings is None:
        warnings = context.meta[__name__] = _FinalWarnings()
        context.with_resource(redirect_stdout(cast(TextIO, _WatchedStream(sys.stdout, warnings))))
        context.with_resource(redirect_stderr(cast(TextIO, _WatchedStream(sys.stderr, warnings))))
        context.call_on_close(warnings.repeat)

    # In a log of both streams, buffered output would otherwise follow the warnings.
    sys.stdout.flush()
    warnings.lines.extend(lines)

    has_later_output = warnings.has_later_output
    yield
    warnings.has_later_output = has_later_output
