"""The web page's simulation backend, which runs on Pyodide in a web worker.

Each JSON command gets one reply:

- `{"do": "open", "code": …, "name": …, "options": […]}` creates the world from `simulate` options.
  The reply lists the kinds of `requests` that the user can send.
- `{"do": "run", "until": t}` advances time. `lose`, `crash`, `restart`, `pause`, `resume`, `partition` and
  `heal` call the `World` method of that name, with the remaining keys as arguments.
- `{"do": "request", "node": …, "kind": …}` sends a client's request to a node.
- `{"do": "rewind", "until": t}` repeats the run up to a step. The reply has all events from the start, and
  says whether they have `diverged` from the earlier ones.
- `{"do": "check"}` updates the verdict, which may lag while time advances.
- `{"do": "find", …}` searches some seeds, and `{"do": "shorten"}` shrinks a failing run. The reply contains
  the `options` of the resulting run.
- `{"do": "examine", …}` plans the `trials` of an exercise or of small worlds. `{"do": "try", "place": n}`
  runs one trial for a time slice, and returns its current `finding` and whether it is `done`. Several workers
  may share the trials; `{"do": "sum up", "findings": […]}` returns their `summary`.

A reply contains the new trace `events`, the time `now`, the current `verdict`, whether the run has `ended`,
and the algorithm's `output`. A failed command returns `{"refused": message, "line": n}`.

No reply contains HTML, which would run outside the worker's content security policy. The page therefore
builds its replays itself.
"""

import json
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import asdict, replace
from types import CodeType
from typing import Any

import click

from analysis.simulation import algorithm as algorithms
from analysis.simulation import options as commands
from analysis.simulation import run, search, shrink, trials
from analysis.simulation.error_messages import describe_error
from analysis.simulation.page.live_run import Intervention, LiveRun
from analysis.simulation.page.manual_client import list_request_kinds
from analysis.simulation.page.output import AlgorithmOutput
from analysis.simulation.settings import Settings
from analysis.simulation.world import World

SOURCE_FILENAME = "algorithm"
"""File name of the editor's code in error messages and tracebacks."""
MAX_EVENTS = 100_000
"""Maximum number of trace events that the web page keeps for one simulation."""
SEARCH_COMMANDS = frozenset({"find", "examine", "try", "shorten"})
"""These commands run the algorithm many times, so they discard its output."""
VERDICT_EVENTS = frozenset({"invoke", "return", "error"})
"""The trace events that can change the verdict."""
CHECK_BACKOFF_FACTOR = 20
"""The pause between consistency checks, as a multiple of the last check's duration.

The pause keeps a long history from slowing down the page.
"""
SEARCH_SLICE_SECONDS = 0.3
"""Length of a search time slice. The page shows progress between slices."""
FAULT_FREE_SEEDS = 30
"""Number of seeds to run with the options as given, before random faults are added."""
MAX_EMPTY_SEEDS = 10
"""A search is inconclusive if too few operations complete in each of this many first seeds."""
MAX_SEARCH_EFFORT = 100_000
"""Effort limit for each exhaustive search that the page starts. Exercises set their own limits."""
MAX_SHRINK_RUNS = 600
BUSY_REPORT_ITERATIONS = 200_000
"""Number of loop iterations in the algorithm's code after which the page is told the current line number."""

CommandReply = dict[str, Any]


class SimulationPlayer:
    """Executes the web page's commands and holds the simulation that the page displays."""

    def __init__(self) -> None:
        self.output = AlgorithmOutput()
        self._live_run: LiveRun | None = None
        self._source: tuple[str, str, list[str]] = ("", "", [])
        """The code, the name and the options of the open run."""
        self._sent_events = 0
        self._verdict: CommandReply | None = None
        self._next_check = 0.0
        self._attempts: list[Iterator[CommandReply]] = []

    def handle_command(self, text: str) -> str:
        """Execute a JSON command and return the JSON reply."""
        command: dict[str, Any] = json.loads(text)
        name = command.pop("do")
        handlers: dict[str, Callable[..., CommandReply]] = {
            "open": self._open,
            "run": self._run,
            "check": self._check_now,
            "find": self._search_seeds,
            "examine": self._plan_trials,
            "try": self._advance_trial,
            "sum up": _summarize_findings,
            "shorten": self._shrink,
            "rewind": self._rewind,
        }

        self.output.is_muted = name in SEARCH_COMMANDS
        try:
            with redirect_stdout(self.output), redirect_stderr(self.output):
                reply = handlers[name](**command) if name in handlers else self._intervene(name, command)
        except (Exception, SystemExit) as error:
            is_expected = isinstance(error, (*run.SIMULATION_ERRORS, click.ClickException))
            message = str(error) if is_expected else describe_error(error, SOURCE_FILENAME)
            line_match = re.search(r"\bline (\d+)\b", message)
            reply = {"refused": message, "line": int(line_match[1]) if line_match else None}
        return json.dumps({**reply, "output": self.output.take()})

    # Interactive simulation

    @property
    def live_run(self) -> LiveRun:
        """The open simulation. Raises `UsageError` before the first `open` command."""
        if self._live_run is None:
            raise click.UsageError("There is no simulation: run one first.")
        return self._live_run

    @property
    def world(self) -> World:
        return self.live_run.world

    def close(self) -> None:
        """End the open simulation, if there is one."""
        if self._live_run is not None:
            self.world.close()
        self._live_run, self._sent_events, self._verdict, self._next_check = None, 0, None, 0.0
        self.output.reset()

    def _start_run(self, interventions: Sequence[Intervention] = ()) -> None:
        self.close()

        # The code is compiled again, because the last run may have changed its global variables.
        algorithm, settings = _load_run(*self._source)
        self._live_run = LiveRun(settings, algorithm, interventions)

    def _open(self, code: str, name: str, options: list[str]) -> CommandReply:
        self._source = code, name, options
        self._start_run()

        # Listing the requests runs the client's code, whose output is not part of this run.
        self.output.is_muted = True
        return {**self._collect_update(), "requests": list_request_kinds(self.world)}

    def _run(self, until: float) -> CommandReply:
        if self.live_run.recorder.count >= MAX_EVENTS:
            raise click.UsageError(f"The run has {MAX_EVENTS:,} events, and the page keeps no more.")
        self.live_run.advance(until)
        return self._collect_update()

    def _rewind(self, until: float) -> CommandReply:
        earlier = self.live_run
        self._start_run(earlier.interventions)
        self.live_run.advance(until)

        has_diverged = any(old != new for old, new in zip(earlier.events, self.live_run.events, strict=False))
        return {**self._collect_update(), "diverged": has_diverged}

    def _intervene(self, name: str, arguments: dict[str, Any]) -> CommandReply:
        self.live_run.intervene(name, arguments)
        return self._collect_update()

    @property
    def _is_unavailable(self) -> bool:
        return not run.check_responses(self.world)

    def _collect_update(self) -> CommandReply:
        """Return the events since the last reply and the current verdict."""
        new_events = self.live_run.events[self._sent_events :]
        self._sent_events = len(self.live_run.events)
        if (
            self._verdict is None
            or self.live_run.has_ended
            or any(event["e"] in VERDICT_EVENTS for event in new_events)
        ):
            self._check()
        return {
            "events": new_events,
            "now": round(self.world.now, 6),  # The times of the events have this precision.
            "verdict": self._verdict,
            "ended": self.live_run.has_ended,
        }

    def _check(self) -> None:
        """Check the history and update the verdict, unless the pause after the last check is not over."""
        started_at = time.monotonic()
        if started_at < self._next_check and not self.live_run.has_ended:
            return
        if self.live_run.check == "converges" and not self.live_run.has_ended and not self._is_unavailable:
            result = run.CheckResult("converges", None, "convergence is checked at the end of the run")
        else:
            result = run.check_world(self.world, self.live_run.check)
        self._verdict = {**asdict(result), "operations": list(result.operations)}
        self._next_check = started_at + CHECK_BACKOFF_FACTOR * (time.monotonic() - started_at)

    def _check_now(self) -> CommandReply:
        self._verdict, self._next_check = None, 0.0
        return self._collect_update()

    # Searches

    def _plan_trials(self, code: str, name: str, options: list[str]) -> CommandReply:
        algorithm, settings = _load_run(code, name, options)
        if settings.exercise:
            planned = trials.exercise_trials(settings.exercise, name)
        else:
            planned = trials.small_world_trials(settings, algorithm, MAX_SEARCH_EFFORT)
        self._attempts = [_run_trial(trial, algorithm) for trial in planned]
        return {"trials": len(planned)}

    def _advance_trial(self, place: int) -> CommandReply:
        return next(self._attempts[place])

    def _search_seeds(self, code: str, name: str, options: list[str], skip: int) -> CommandReply:
        """Run random seeds for one time slice, skipping the first `skip` seeds.

        The reply has the number of seeds `tried` so far and the `options` of a failing run, or None. A run
        with errors is returned too, so that the page can show the reason, and so is an inconclusive run
        before any has passed.
        """
        deadline = time.monotonic() + SEARCH_SLICE_SECONDS
        algorithm, settings = _load_run(code, name, options)

        # The first slice lasts until a seed has passed.
        tried, has_passed = skip, skip > 0
        while tried == skip or not has_passed or time.monotonic() < deadline:
            chosen = replace(settings, seed=settings.seed + tried)
            if tried >= FAULT_FREE_SEEDS:
                chosen = search.settings_for_seed(settings, chosen.seed, algorithm)
            tried += 1

            outcome = run.simulate(chosen, algorithm=algorithm, record=False, explain=False)
            has_passed = has_passed or outcome.verdict.holds is True
            may_pass_later = outcome.verdict.is_empty and tried < MAX_EMPTY_SEEDS
            if outcome.verdict.holds is False or outcome.errors or not (has_passed or may_pass_later):
                return {
                    "tried": tried,
                    "options": search.settings_to_args(search.materialize_faults(chosen, algorithm)),
                }
        return {"tried": tried, "options": None}

    def _shrink(self) -> CommandReply:
        """Shrink the current failing run and return the smaller run's options."""
        steps = min(self.world.settings.steps, int(self.world.now) + 1)
        settings = replace(self.world.settings, steps=steps)
        shrunk = shrink.shrink(settings, algorithm=self.world.algorithm, max_runs=MAX_SHRINK_RUNS)
        return {"options": search.settings_to_args(shrunk.outcome.settings)}


def _run_trial(trial: trials.Trial, algorithm: algorithms.Algorithm) -> Iterator[CommandReply]:
    """Run a trial, yielding a reply after each time slice."""

    def reply(finding: trials.TrialResult, *, done: bool) -> CommandReply:
        options = finding.run and search.settings_to_args(finding.run)
        return {"finding": {**vars(finding), "grade": finding.grade.name, "run": options}, "done": done}

    reported_at = time.monotonic()
    for last in trials.run_trial(trial, algorithm):
        if time.monotonic() > reported_at + SEARCH_SLICE_SECONDS:
            yield reply(last, done=False)
            reported_at = time.monotonic()
    yield reply(last, done=True)


def _summarize_findings(findings: list[dict[str, Any]]) -> CommandReply:
    parsed = [
        trials.TrialResult(**{**finding, "grade": trials.TrialGrade[finding["grade"]]})
        for finding in findings
    ]
    return {"summary": trials.summarize_results(parsed)}


def start(busy: Callable[[int, str], object]) -> Callable[[str], str]:
    """Create a player and return its command handler. Each web worker calls this once.

    Args:
        busy: Called with the current line number and the new output while the algorithm runs for a long
            time. Only the page can stop it then, because the browser has no threads for a watchdog.
    """
    player, iterations = SimulationPlayer(), 0

    def handle(text: str) -> str:
        nonlocal iterations
        iterations = 0
        return player.handle_command(text)

    if sys.version_info >= (3, 12):
        monitoring = sys.monitoring

        def on_jump(code: CodeType, offset: int, _: int) -> Any:
            nonlocal iterations
            if code.co_filename != SOURCE_FILENAME:
                return monitoring.DISABLE
            iterations += 1
            if iterations % BUSY_REPORT_ITERATIONS == 0:
                line = next(line for start, end, line in code.co_lines() if start <= offset < end)
                busy(line or 0, player.output.take())
            return None

        monitoring.use_tool_id(monitoring.PROFILER_ID, "endless loops")
        monitoring.register_callback(monitoring.PROFILER_ID, monitoring.events.JUMP, on_jump)
        monitoring.set_events(monitoring.PROFILER_ID, monitoring.events.JUMP)
    return handle


def _load_run(code: str, name: str, options: list[str]) -> tuple[algorithms.Algorithm, Settings]:
    """Compile the editor's code and parse its `simulate` options. Return the algorithm and the settings."""
    settings = commands.parse_settings(name, options)
    algorithm = algorithms.compile_algorithm(code, SOURCE_FILENAME, name)
    commands.validate_node_names(settings, algorithm)
    return algorithm, settings
