"""Formats errors in an algorithm's code as one-line messages with a line number."""

import re
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from server.cluster.endpoints import NodeCodeError, is_endpoint


def describe_error(error: BaseException, path: str | None, node_class: type | None = None) -> str:
    """Format an exception on one line, with the innermost line number in the algorithm's file.

    Args:
        path: The algorithm's file, or None to omit the line number.
        node_class: Used to locate a method that was called with the wrong arguments.
    """
    if isinstance(error, NodeCodeError) and error.location and error.location[0] == path:
        return f"line {error.location[1]}: {error}"

    text = f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
    if "'coroutine' object" in text or "'PendingRequest'" in text:
        text += ". Is an await missing?"
    if isinstance(error, EOFError):
        text += ". A node has no keyboard: replace input() with a constant, or with a value from a message"

    lines = [frame.lineno for frame in _frames_in_file(error, path)]
    call_match = re.search(r"(\w+)\(\) (?:takes|missing|does not call|got)", text)
    if node_class is not None and f"{node_class.__name__}.__init__() " in text:
        text += ". Define __init__(self, surroundings), and start it with super().__init__(surroundings)"
    if not lines and call_match:
        method = getattr(node_class, call_match[1], None)
        if is_endpoint(method):
            text += f". Define it as {call_match[1]}(self, message, sender)"

        code = getattr(method, "__code__", None)
        lines = [code.co_firstlineno] if code is not None and code.co_filename == path else []
    return f"line {lines[-1]}: {text}" if lines else text


def find_failing_function(error: BaseException, path: str) -> str | None:
    """Return the name of the outermost traceback function that is defined in the file `path`, or None."""
    return next((frame.name for frame in _frames_in_file(error, path)), None)


def find_running_line(path: str) -> int | None:
    """Return the innermost line of the file `path` that is on the call stack, or None."""
    stack = traceback.walk_stack(sys._getframe())
    return next((line for frame, line in stack if frame.f_code.co_filename == path), None)


@contextmanager
def report_missing_awaits(path: str, report: Callable[[str], None]) -> Iterator[None]:
    """Pass "coroutine was never awaited" warnings from the file at `path` to `report`, with a line number."""
    show_warning, depth = warnings.showwarning, sys.get_coroutine_origin_tracking_depth()

    def on_warning(message: Warning | str, *args: Any, **kwargs: Any) -> None:
        match = re.search(r"(\w+)' was never awaited\n.*\n  File \"(.*)\", line (\d+), in (.*)", str(message))
        if match and match[2] == path:
            report(f"{match[4]}: line {match[3]}: await is missing before {match[1]}(…), in an async def")
        else:
            show_warning(message, *args, **kwargs)

    with warnings.catch_warnings(action="always", category=RuntimeWarning):
        warnings.showwarning = on_warning
        sys.set_coroutine_origin_tracking_depth(1)
        try:
            yield
        finally:
            sys.set_coroutine_origin_tracking_depth(depth)


def _frames_in_file(error: BaseException, path: str | None) -> list[traceback.FrameSummary]:
    return [frame for frame in traceback.extract_tb(error.__traceback__) if path and frame.filename == path]
