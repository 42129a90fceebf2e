"""Measures cost in executed lines, which do not depend on the speed or the load of the machine."""

import gc
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any


def count_operations(work: Callable[[], object]) -> int:
    """Return the number of Python lines that `work` executes.

    A loop inside a built-in function, such as `min` or `list.index`, counts only if it calls Python code. To
    make such loops visible, give the elements Python methods for comparison and attribute access.
    """
    count = 0

    def trace(frame: FrameType, event: str, argument: Any) -> Any:
        nonlocal count
        count += event == "line"
        return trace

    previous, collects = sys.gettrace(), gc.isenabled()
    gc.disable()  # Finalizers of unrelated objects would be counted.
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(previous)
        if collects:
            gc.enable()
    return count
