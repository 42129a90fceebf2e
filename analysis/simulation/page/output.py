"""Collects what an algorithm prints and logs, and labels each line with its step and its node."""

import io
import logging
import sys
import traceback
from collections import deque

from analysis.simulation.clients import Client
from analysis.simulation.machine import SimulatedMachine
from server.cluster.node import Node

MAX_LINES = 200
"""Number of lines that are kept until the page takes them. Older ones are dropped."""
MAX_LINE_CHARS = 1000


class AlgorithmOutput(io.TextIOBase):
    """Replaces standard output and standard error.

    A logging handler keeps the stream with which it was created, so one instance must serve all commands.
    """

    def __init__(self) -> None:
        self.is_muted = False
        self._lines: deque[str] = deque(maxlen=MAX_LINES)
        self._open_label: str | None = None
        """The label of the last line, until that line is complete."""

    def write(self, text: str) -> int:
        if self.is_muted:
            return len(text)

        # `print` writes its newline separately, which needs no second search of the stack.
        label = self._open_label if text == "\n" and self._open_label is not None else _label_caller()
        for part in text.splitlines(keepends=True):
            start = self._lines.pop() if label == self._open_label else label
            self._lines.append((start + part.removesuffix("\n"))[:MAX_LINE_CHARS])
            self._open_label = None if part.endswith("\n") else label
        return len(text)

    def take(self) -> str:
        """Return the lines since the last call."""
        text = "".join(f"{line}\n" for line in self._lines)
        self._lines.clear()
        self._open_label = None
        return text

    def reset(self) -> None:
        """Forget the lines and the logging handlers of an earlier run, as a new process would."""
        self.take()

        for logger in (logging.root, *logging.root.manager.loggerDict.values()):
            if not isinstance(logger, logging.Logger):
                continue
            for handler in list(logger.handlers):
                if getattr(handler, "stream", None) is self:
                    logger.removeHandler(handler)
                    logger.setLevel(logging.WARNING if logger is logging.root else logging.NOTSET)


def _label_caller() -> str:
    """Return a label such as `step 12, n1: `, or nothing if no node or client is on the call stack."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        owner = frame.f_locals.get("self")
        if isinstance(owner, Node):
            owner = getattr(owner, "surroundings", None)
        if isinstance(owner, SimulatedMachine | Client) and hasattr(owner, "id"):
            return f"step {round(owner.world.loop.now, 1):g}, {owner.id}: "
    return ""
