"""The `simulate` and `replay` commands."""

import json
import shlex
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO

import click

from analysis import find_python_command
from analysis.simulation import algorithm as algorithms
from analysis.simulation import replay, run, search, shrink, trials
from analysis.simulation.algorithm import Algorithm
from analysis.simulation.click_helpers import option
from analysis.simulation.complete.search import ALLOWED_FAULT_KINDS
from analysis.simulation.exercises import load_exercises
from analysis.simulation.exercises.task import format_start_file
from analysis.simulation.hazards import is_fault_free
from analysis.simulation.options import (
    client_options,
    settings_from_options,
    validate_node_names,
    world_options,
)
from analysis.simulation.page import downloads, site
from analysis.simulation.run import SimulationOutcome
from analysis.simulation.search import format_count
from analysis.simulation.settings import Settings
from analysis.simulation.stdout_redirect import stdout_to_stderr
from analysis.simulation.text_file import read_text
from analysis.simulation.watchdog import (
    STALL_TIMEOUT_SECONDS,
    CpuTimeoutError,
    describe_timeout,
    limit_cpu_time,
)

SHRINK_MESSAGE_BUDGET = 3_000_000
"""Total number of messages that may be simulated while shrinking a failing run.

This budget, divided by the failing run's message count, is the number of candidate runs to try.
"""
MIN_SHRINK_RUNS = 50
"""Shrinking may always try at least this many runs, however long the failing run is."""
EFFORT_PER_SEED = 400
"""Effort that `--search N` allows for each exhaustive trial, per random seed requested.

The ratio makes the exhaustive and the randomized search take about equally long.
"""
EXIT_INTERRUPTED = 130
"""Exit status after Ctrl-C. It differs from the statuses 0 to 2, which report the result of the check."""
USAGE_ERRORS = (*run.SIMULATION_ERRORS, replay.ReplayError, shrink.NothingToShrinkError)


@click.command("simulate")
@click.argument("file", required=False)
@world_options
@client_options
@click.option(
    "--trace", type=click.Path(dir_okay=False, path_type=Path), help="Write the trace to this file."
)
@click.option(
    "--replay",
    "page",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write an HTML replay of the run, which works offline.",
)
@click.option(
    "--search",
    "seeds",
    type=click.IntRange(1, 100_000_000),
    help="Search small worlds exhaustively, then this many seeds, on all cores. Stop at the first violation.",
)
@click.option(
    "--complete", is_flag=True, help="Try every order of events, for --script or for generated small worlds."
)
@option(
    "--allow",
    click.Choice(ALLOWED_FAULT_KINDS),
    None,
    "With --complete and --script: allow one more fault of this kind per run.",
    multiple=True,
)
@option(
    "--effort",
    click.IntRange(1),
    None,
    f"Effort limit for the exhaustive search of each world. Defaults to {trials.DEFAULT_EFFORT}, "
    f"or {trials.SMALL_WORLD_EFFORT} in an exercise.",
)
@click.option(
    "--once", is_flag=True, help="With --exercise: skip the trials and run once with the given options."
)
@click.option("--task", is_flag=True, help="With --exercise: print the start file, which includes the task.")
@click.option("--hints", is_flag=True, help="Like --task, but include the hints.")
@click.option(
    "--shrink/--no-shrink",
    "shrinks",
    default=True,
    help="After a violation, search for a smaller failing run (the default).",
)
@click.option("--serve", is_flag=True, help="Serve the simulator as a web page. Takes no FILE.")
@click.option(
    "--port", type=click.IntRange(0, 65535), help="Port of the web page on 127.0.0.1, or 0 for any free port."
)
@option(
    "--export",
    click.Path(file_okay=False, path_type=Path),
    None,
    "Export the web page to this directory as a static site.",
)
@click.option("--no-solutions", is_flag=True, help="Omit the exercise solutions from the web page.")
@click.option("--json", "as_json", is_flag=True, help="Print only the result, as JSON.")
def simulate(
    file: str | None,
    trace: Path | None,
    page: Path | None,
    seeds: int | None,
    complete: bool,
    allow: tuple[str, ...],
    effort: int | None,
    once: bool,
    task: bool,
    hints: bool,
    shrinks: bool,
    serve: bool,
    port: int | None,
    export: Path | None,
    no_solutions: bool,
    as_json: bool,
    **options: Any,
) -> None:
    """Simulate the algorithm in FILE and check the history that its clients observe.

    FILE is the path of a file with a subclass of Node, or the name of a built-in algorithm. The same options
    produce the same run. The exit status is 0 if the check passes, 1 if it fails, and 2 if it is
    inconclusive.

    If a search specifies no faults, each seed draws faults of the kinds that the algorithm claims to
    tolerate.
    """
    if serve or export is not None:
        serve_or_export_page(file, port, export, solutions=not no_solutions)
        return
    if task or hints:
        if not options["exercise"]:
            raise click.UsageError(f"--task needs --exercise: one of {', '.join(load_exercises())}")
        click.echo(format_start_file(options["exercise"], hints=hints), nl=False)
        return
    limit = effort or trials.DEFAULT_EFFORT
    if file is None:
        raise click.UsageError(
            "FILE is missing: give the path of an algorithm, or the name of a built-in one"
        )
    if allow and not (complete and options["script"]):
        raise click.UsageError("--allow needs --complete and --script")
    try:
        settings = settings_from_options(file, options)
        with stdout_to_stderr(as_json):
            with limit_cpu_time(STALL_TIMEOUT_SECONDS):
                algorithm = algorithms.load_algorithm(file)
            validate_node_names(settings, algorithm)
            echo: Printer = _print_nothing if as_json else click.echo
            if complete:
                outcome, result = run_trials(plan_exhaustive_trials(settings, algorithm, allow, limit), echo)
            elif settings.exercise and not once:
                outcome, result = run_trials(plan_exercise_trials(settings, seeds, effort), echo)
            elif seeds is not None:
                worlds = trials.small_world_trials(settings, algorithm, min(limit, EFFORT_PER_SEED * seeds))
                outcome, result = search_and_shrink(settings, worlds, seeds, echo)
            else:
                outcome = run.simulate(
                    settings, algorithm=algorithm, record=trace is not None or page is not None
                )
                echo(format_outcome(outcome))
                should_shrink = shrinks and not settings.script and outcome.verdict.holds is False
                result = shrink_and_report(outcome, algorithm, echo) if should_shrink else {}
        if trace is not None and outcome is not None:
            trace.write_text("\n".join(outcome.trace) + "\n", encoding="utf-8")
        if page is not None and outcome is not None:
            replay.write(outcome.trace, page)
    except USAGE_ERRORS as error:
        raise click.UsageError(str(error)) from None
    except OSError as error:
        raise click.UsageError(f"{error.filename}: {error.strerror}") from None
    except CpuTimeoutError as error:
        raise click.UsageError(describe_timeout(error, file)) from None
    except KeyboardInterrupt:
        sys.exit(EXIT_INTERRUPTED)
    if outcome is not None:
        result |= outcome_to_json(outcome)
    if as_json:
        click.echo(json.dumps(result))
    if "grade" in result:
        sys.exit(trials.TrialGrade[result["grade"].upper()].value)
    if outcome is None:
        sys.exit(2 if result["search"]["undecided"] or result["search"]["errors"] else 0)
    sys.exit({True: 0, False: 1, None: 0 if outcome.verdict.check == "none" else 2}[outcome.verdict.holds])


Printer = Callable[[str], None]
"""A function that prints a result as soon as it is available, because shrinking may take minutes."""


def _print_nothing(_: str) -> None:
    """Discard the text. This is the `Printer` for `--json`, which prints only the final result."""


def plan_exhaustive_trials(
    settings: Settings, algorithm: Algorithm, allow: tuple[str, ...], effort: int
) -> list[trials.Trial]:
    """Return the trials for `--complete`.

    Raises:
        UsageError: The options or the algorithm do not allow an exhaustive search.
    """
    if not is_fault_free(settings) or settings.ordered or settings.order or settings.answered:
        raise click.UsageError(
            "--complete already tries every message order and loss; use --allow for other faults"
        )
    if algorithm.is_seed_only and not settings.exercise:
        raise click.UsageError(f"{algorithm.name} controls its own world, so it needs a search of seeds")

    if settings.exercise:
        advice = "--complete does not grade an exercise; leave it out to run the exercise's own trials"
        if not settings.script:
            raise click.UsageError(advice)
        click.echo(f"warning: {advice}", err=True)

    if settings.script:
        return [trials.Trial(settings, allow=allow, effort=effort)]
    if worlds := trials.small_world_trials(settings, algorithm, effort):
        return worlds
    raise click.UsageError("--complete needs a --script for this algorithm and these options")


def plan_exercise_trials(settings: Settings, seeds: int | None, effort: int | None) -> list[trials.Trial]:
    """Return the trials for `--exercise`, with `seeds` further random runs."""
    if settings != Settings(settings.algorithm, exercise=settings.exercise):
        click.echo("An exercise has its own trials: simulation options only apply with --once.", err=True)
    planned = trials.exercise_trials(str(settings.exercise), settings.algorithm, seeds or 0)
    return [trial if effort is None or trial.seeds else replace(trial, effort=effort) for trial in planned]


def run_trials(planned: list[trials.Trial], echo: Printer) -> tuple[SimulationOutcome | None, dict[str, Any]]:
    """Run the trials and print their results.

    Return the outcome of the failing run (None if no run failed) and the data for `--json`.
    """
    findings = []
    for finding in trials.iter_trial_results(planned):
        findings.append(finding)
        if finding.grade is trials.TrialGrade.RIGHT:
            echo(f"  {finding.sentence}")
    last, summary = findings[-1], trials.summarize_results(findings)

    # As in a search of seeds, one trial with something to check is enough.
    if all(finding.missing_success for finding in findings):
        last = replace(last, grade=trials.TrialGrade.FAILS)
        summary = (
            f"no {findings[0].missing_success} has completed in any run, so the search is inconclusive. "
            "Look at one run without --complete, or raise --effort if the search has stopped early"
        ) + trials.describe_warnings(findings)

    echo(f"fails: {summary}" if last.grade is trials.TrialGrade.FAILS else summary)
    result = {
        "grade": last.grade.name.lower(),
        "summary": summary,
        "trials": [finding.sentence for finding in findings],
        "holds": True if last.grade is trials.TrialGrade.RIGHT else None,
        "cost": last.cost,
        "events": sum(finding.events for finding in findings),
    }
    if last.run is None:
        return None, result
    outcome = run.simulate(last.run)
    echo(f"{format_outcome(outcome)}\nRepeat: {search.format_repro_command(last.run)}")
    return outcome, {**result, "command": search.format_repro_command(last.run)}


def search_and_shrink(
    settings: Settings, worlds: list[trials.Trial], seeds: int, echo: Printer
) -> tuple[SimulationOutcome | None, dict[str, Any]]:
    """Look for a violation with exhaustive searches and then with random seeds, and shrink the failing run.

    Returns:
        The outcome of the shrunk run, or None if no violation was found, and the JSON result.
    """
    findings = []
    for finding in trials.iter_trial_results(worlds, 1 if seeds <= search.SEEDS_PER_CHUNK else None):
        findings.append(finding)
        echo(finding.sentence)
    last = findings[-1] if findings else trials.TrialResult(trials.TrialGrade.RIGHT, "")
    if last.grade is trials.TrialGrade.WRONG:
        search_result = search.SeedSearchResult(violation=last.run, message=last.sentence)
        echo(f"Repeat: {search_result.to_json()['command']}")
    else:
        search_result = search.search_seeds(settings, seeds)
        if last.grade is trials.TrialGrade.FAILS:
            search_result.undecided.append(search.SeedResult(settings.seed, last.sentence))
        echo(search_result.describe())
    result = {"search": search_result.to_json(), "trials": [finding.sentence for finding in findings]}
    if search_result.violation is None:
        return None, result
    outcome = shrink.shrink(search_result.violation).outcome
    echo(f"Shrunk: {search.format_repro_command(outcome.settings)}\n{format_outcome(outcome)}")
    return outcome, result


def shrink_and_report(outcome: SimulationOutcome, algorithm: Algorithm, echo: Printer) -> dict[str, Any]:
    """Shrink a failing run and print the smaller run. Return the smaller run's data for `--json`."""
    shrunk = shrink_violation(outcome, search.materialize_faults(outcome.settings, algorithm))
    command = search.format_repro_command(shrunk.settings)
    echo(f"Shrunk: {command}\n{format_outcome(shrunk)}")
    return {"shrunk": {"command": command, **outcome_to_json(shrunk)}}


def shrink_violation(outcome: SimulationOutcome, settings: Settings) -> SimulationOutcome:
    """Shrink a failing run and return the outcome of the smaller run.

    The first attempt ends the run as soon as the conflicting operations have returned. `settings` must list
    all faults explicitly.
    """
    involved = [outcome.history[number] for number in outcome.verdict.operations]
    return_times = [operation.returned for operation in involved if operation.completed]
    steps = min(settings.steps, int(max(return_times, default=settings.steps)) + 1)
    messages = max(outcome.messages * steps // settings.steps, 1)
    max_runs = max(MIN_SHRINK_RUNS, min(shrink.MAX_RUNS, SHRINK_MESSAGE_BUDGET // messages))
    try:
        return shrink.shrink(replace(settings, steps=steps), max_runs=max_runs).outcome
    except shrink.NothingToShrinkError:  # The violation depends on later operations too.
        return shrink.shrink(settings, max_runs=max_runs).outcome


def serve_or_export_page(file: str | None, port: int | None, folder: Path | None, *, solutions: bool) -> None:
    """Export the simulator's web page to a directory, or serve it until Ctrl-C.

    Raises:
        UsageError: A file was given, the port is in use, or the directory is not writable.
    """
    if file is not None:
        raise click.UsageError("the page takes no FILE: it has an editor")
    try:
        if folder is None:
            site.serve(port, solutions=solutions)
        else:
            site.build(folder, solutions=solutions)
            command = shlex.join([find_python_command(), "-m", "http.server", "--directory", str(folder)])
            click.echo(f"{folder} is ready. To try it: {command}")
    except downloads.PackageUnavailableError as error:
        raise click.ClickException(str(error)) from None
    except OSError as error:
        raise click.UsageError(f"{error.filename or f'--port {port}'}: {error.strerror}") from None


def outcome_to_json(outcome: SimulationOutcome) -> dict[str, Any]:
    settings, verdict = outcome.settings, outcome.verdict
    completed = sum(operation.completed for operation in outcome.history.values())
    return {
        "algorithm": settings.algorithm,
        "nodes": settings.nodes,
        "clients": settings.clients,
        "seed": settings.seed,
        **settings.describe(),
        "faults": outcome.faults,
        "operations": {
            "called": len(outcome.history) + outcome.failed,
            "completed": completed,
            "failed": outcome.failed,
        },
        "messages": {"sent": outcome.messages, "lost": outcome.lost},
        "check": verdict.check,
        "holds": verdict.holds,
        "sentence": verdict.sentence,
        "contradiction": [str(outcome.history[number]) for number in verdict.operations],
        "errors": outcome.errors,
        "warnings": list(outcome.warnings),
    }


def format_outcome(outcome: SimulationOutcome) -> str:
    """Format an outcome for the terminal."""
    settings, verdict = outcome.settings, outcome.verdict
    completed = sum(operation.completed for operation in outcome.history.values())
    lines = [
        f"{settings.algorithm}: {format_count(settings.nodes, 'node')}, "
        f"{format_count(settings.clients, 'client')}, "
        f"{format_count(settings.steps, 'step')}, seed {settings.seed}",
        f"{format_count(len(outcome.history) + outcome.failed, 'operation')}, {completed:,} completed; "
        f"{format_count(outcome.messages, 'message')}, {outcome.lost:,} lost",
        *(f"fault: {fault}" for fault in outcome.faults),
        *(
            f"error: {text}{f' ({count:,} times)' if count > 1 else ''}"
            for text, count in Counter(error.partition(", ")[2] for error in outcome.errors).items()
        ),
        *(f"warning: {text}" for text in outcome.warnings),
        verdict.sentence,
        *(f"  {outcome.history[number]}" for number in verdict.operations),
    ]
    if not completed and not (outcome.errors or outcome.warnings or settings.script or settings.exercise):
        lines.append("Is there an endpoint for each message of the clients?")
    return "\n".join(lines)


@click.command("replay")
@click.argument("trace", type=click.File("rb"))
@click.argument("out", type=click.Path(dir_okay=False, path_type=Path))
def replay_command(trace: BinaryIO, out: Path) -> None:
    """Render a simulator TRACE as OUT, an HTML file that works offline."""
    try:
        replay.write(read_text(trace, replay.MAX_TRACE_BYTES).split("\n"), out)
    except (replay.ReplayError, OSError, ValueError) as error:
        raise click.UsageError(str(error)) from None
