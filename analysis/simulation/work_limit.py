"""Limits the work of a graded solution by counting it, so that the speed of the machine does not matter.

The event loop counts events. Code that never yields causes no event, so the loops in an algorithm's file are
compiled to count their iterations too. Work inside built-in functions and libraries cannot be counted, and
only the `watchdog` can stop it.
"""

import ast
import math

from analysis.simulation.watchdog import CpuTimeoutError

MAX_TRIAL_EVENTS = 10_000_000
"""Maximum number of events in one trial of an exercise."""
MAX_EVENT_ITERATIONS = 5_000_000
"""Maximum number of loop iterations in one event. A solution that exceeds it counts as an infinite loop."""
ITERATIONS_PER_EVENT = 100
"""Number of loop iterations that count as one event, because they take about as long."""
COUNTER_NAME = "__count_iteration__"
"""The global name under which instrumented code expects `WorkMeter.count_iteration`."""


class TooMuchWorkError(Exception):
    """A trial exceeded `MAX_TRIAL_EVENTS`."""


class WorkMeter:
    """Counts the events and loop iterations of one algorithm, across its runs. It starts without limits."""

    def __init__(self) -> None:
        self.reset(is_limited=False)

    def reset(self, *, is_limited: bool) -> None:
        """Start counting from zero, with or without the limits of an exercise."""
        self.events = 0
        self._iterations = 0
        """Number of loop iterations in the current event."""
        self._earlier_iterations = 0
        self._max_events = MAX_TRIAL_EVENTS if is_limited else math.inf
        self._max_iterations = MAX_EVENT_ITERATIONS if is_limited else math.inf
        self._endless_loop: CpuTimeoutError | None = None

    def count_event(self) -> None:
        """Count the start of an event.

        Raises:
            CpuTimeoutError: An earlier event had too many iterations, and the algorithm caught that error.
            TooMuchWorkError: The events and iterations so far exceed the limit.
        """
        if self._endless_loop is not None:
            raise self._endless_loop
        self.events += 1
        self._earlier_iterations += self._iterations
        self._iterations = 0
        if self.events + self._earlier_iterations // ITERATIONS_PER_EVENT > self._max_events:
            raise TooMuchWorkError(
                f"one trial takes more than {self._max_events:,} events, where {ITERATIONS_PER_EVENT} loop "
                "iterations count as one. Does a timer fire very often, or do messages or lists keep "
                "multiplying?"
            )

    def count_iteration(self) -> bool:
        """Count a loop iteration. Return True, so that the call can be a condition in a comprehension.

        Raises:
            CpuTimeoutError: The current event has too many iterations.
        """
        self._iterations += 1
        if self._iterations > self._max_iterations:
            # Later calls raise the same error, because its traceback has the line of the infinite loop.
            self._endless_loop = self._endless_loop or CpuTimeoutError()
            raise self._endless_loop
        return True


def instrument_loops(tree: ast.Module) -> ast.Module:
    """Make every loop and comprehension in `tree` call `COUNTER_NAME` once per iteration, and return it."""

    def call_counter(location: ast.AST) -> ast.expr:
        return ast.copy_location(ast.Call(ast.Name(COUNTER_NAME, ast.Load()), [], []), location)

    for node in list(ast.walk(tree)):
        if isinstance(node, ast.While | ast.For | ast.AsyncFor):
            node.body.insert(0, ast.copy_location(ast.Expr(call_counter(node)), node))
        elif isinstance(node, ast.comprehension):
            node.ifs.insert(0, call_counter(node.target))
    return ast.fix_missing_locations(tree)
