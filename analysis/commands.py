"""The experiment subcommands: one per experiment, `report` to run them all, and `load`.

Each subcommand writes its results as JSON and its plots as SVG and PNG to the results directory. The JSON
file also records the command, the seed, the commit, the software versions and the machine.
"""

import asyncio
import json
import sys
import time
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from analysis import report, scenarios
from analysis.context import RESULTS_FOLDER, Backend, ExperimentContext
from analysis.experiment_system import run_system
from analysis.experiments import load as load_experiment
from analysis.experiments.scale import is_engine_available
from analysis.load.generator import LoadProfile, LoadTarget
from analysis.simulation.click_helpers import combine_options, option
from loadbalancer.config.loader.custom_ring import parse_ring_option, simulate_distribution
from loadbalancer.routing.ring import preset_of

REQUESTS, QUICK_REQUESTS = 10_000, 1_000

CONTAINER_EXPERIMENTS = ("a1", "a3")
"""The experiments that the report runs on containers if it can. A-2 and A-4 would start 180 containers only
to count their requests, so they use processes.
"""

experiments: dict[str, click.Command] = {}
"""The subcommands, keyed by name."""


with_context = combine_options(
    click.option("--quick", is_flag=True, help="Run only the smallest cases, as a smoke test."),
    option("--out", click.Path(path_type=Path), RESULTS_FOLDER, "Directory for results."),
    click.option("--json", "as_json", is_flag=True, help="Print only the result, as JSON."),
    click.option("--seed", type=int, default=1, show_default=True, help="Random seed."),
    option(
        "--requests",
        click.IntRange(10),
        None,
        f"Number of requests per run. [default: {REQUESTS}; with --quick {QUICK_REQUESTS}]",
    ),
    option("--backend", click.Choice(["process", "docker"]), "process", "Replica backend."),
)
"""A decorator that adds the options shared by all experiment subcommands, such as `--quick` and `--out`."""


def make_context(options: dict[str, Any]) -> ExperimentContext:
    return ExperimentContext(
        folder=options["out"],
        backend=options["backend"],
        requests=options["requests"] or (QUICK_REQUESTS if options["quick"] else REQUESTS),
        seed=options["seed"],
        quick=options["quick"],
        ring=options.get("ring"),
        show=sys.stderr.isatty() and not options["as_json"],
        command="python -m analysis " + " ".join(sys.argv[1:]),
    )


def save_and_print(
    context: ExperimentContext, name: str, result: dict[str, Any], *, as_json: bool
) -> dict[str, Any]:
    """Save and print an experiment's result, write its plots, and return the saved data."""
    module = report.ALL_EXPERIMENTS[name]
    saved = context.save(name, result)
    report.save_plots(context.folder, saved)
    click.echo(
        json.dumps(saved)
        if as_json
        else f"# {module.TITLE}\n\n{report.format_saved_result(saved)}\n\nResults: {context.folder}/{name}.*"
    )
    return saved


def _validate_ring(context: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    try:
        if value is not None:
            with redirect_stdout(sys.stderr):
                simulate_distribution(preset_of(parse_ring_option(value)), 2, 100, seed=1)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    return value


with_ring = option("--ring", None, None, "Measure this ring: a preset, or FILE.py.", callback=_validate_ring)


def make_experiment_command(name: str) -> click.Command:

    @with_context
    def command(as_json: bool, **options: Any) -> None:
        context = make_context({**options, "as_json": as_json})
        save_and_print(context, name, asyncio.run(report.ALL_EXPERIMENTS[name].run(context)), as_json=as_json)

    module = report.ALL_EXPERIMENTS[name]
    return click.command(name, help=module.__doc__, short_help=module.TITLE)(
        with_ring(command) if name in report.COURSEWORK_EXPERIMENTS else command
    )


for experiment_name in report.ALL_EXPERIMENTS:
    if experiment_name != "load":
        experiments[experiment_name] = make_experiment_command(experiment_name)


with_scenario_options = combine_options(
    option(
        "--scenario",
        click.Choice(list(scenarios.SCENARIOS)),
        None,
        "Run clients against this sample service and check their history.",
    ),
    option("--clients", click.IntRange(1, 1000), 10, "Scenario: number of concurrent clients."),
    option("--seconds", click.FloatRange(1, 3600), 15.0, "Scenario: duration of the load."),
    option(
        "--pause", click.FloatRange(0, 60), 0.2, "Scenario: maximum think time between requests, in seconds."
    ),
    click.option(
        "--fault",
        "faults",
        type=click.Choice(scenarios.FAULTS),
        multiple=True,
        help="Scenario: a fault to inject; may be repeated.",
    ),
    option("--every", click.FloatRange(0.5, 600), 3.0, "Scenario: seconds between two faults."),
    click.option(
        "--restart",
        default="",
        help="Scenario: command that restarts the database, for --fault database.",
    ),
)


def run_scenario(name: str, scenario_options: scenarios.ScenarioOptions, out: Path, *, as_json: bool) -> None:
    """Run a scenario, save and print its result, and exit with status 1 if a guarantee was violated."""
    if "database" in scenario_options.faults and not scenario_options.restart:
        raise click.UsageError("--fault database requires --restart COMMAND")
    scenario = scenarios.load_scenario(name)
    result = asyncio.run(scenario.run(scenario_options))
    saved = ExperimentContext(folder=out, seed=scenario_options.seed).save(f"load-{name}", result)
    has_passed = scenario.guarantees_hold(result)
    summary = "All guarantees held." if has_passed else "A guarantee was violated."
    click.echo(json.dumps(saved) if as_json else f"# {name}\n\n{scenario.format_result(result)}\n\n{summary}")
    sys.exit(0 if has_passed else 1)


@click.command(short_help=f"Benchmark: send {REQUESTS:,} asynchronous requests and measure the responses")
@click.argument("url", required=False)
@with_scenario_options
@option(
    "--concurrency",
    click.IntRange(1),
    100,
    "Number of clients; with --rate, the maximum number of connections.",
)
@option("--rate", click.FloatRange(0), 0.0, "Requests per second in an open loop; 0 selects a closed loop.")
@option("--warm-up", click.IntRange(0), 0, "Number of requests to send before the measurement.")
@option("--timeout", click.FloatRange(0, min_open=True), 30.0, "Request timeout in seconds.")
@with_context
def load(
    url: str | None,
    concurrency: int,
    rate: float,
    warm_up: int,
    timeout: float,
    scenario: str | None,
    clients: int,
    seconds: float,
    pause: float,
    faults: tuple[str, ...],
    every: float,
    restart: str,
    as_json: bool,
    **options: Any,
) -> None:
    """Send requests to URL and measure the responses. Without URL, start a load balancer to test."""
    if scenario is not None:
        scenario_options = scenarios.ScenarioOptions(
            url,
            clients,
            seconds,
            pause,
            faults=faults,
            every=every,
            restart=restart,
            seed=options["seed"],
            backend=options["backend"],
        )
        run_scenario(scenario, scenario_options, options["out"], as_json=as_json)
    context = make_context({**options, "as_json": as_json})
    profile = LoadProfile(context.requests, concurrency, rate, warm_up, timeout, context.seed)
    kind = f"open loop, {rate:g} requests/s" if rate else f"closed loop, {concurrency:,} clients"

    async def run() -> dict[str, Any]:
        if url is not None:
            return {
                "url": url,
                "runs": [await load_experiment.measure(context, LoadTarget.parse(url), profile, kind)],
            }
        async with run_system(context.backend, 3) as system:
            target = LoadTarget.parse(system.url("/home"))
            measured = await load_experiment.measure(context, target, profile, kind)
            await system.warn_about_outages(context, kind)
            return {"url": "/home, three sample replicas", "runs": [measured]}

    try:
        result = asyncio.run(run())
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    save_and_print(context, "load", result, as_json=as_json)


def choose_report_backend(name: str, requested: Backend | None, *, has_engine: bool) -> Backend:
    """Return the backend for an experiment of the report. `requested` is the explicit `--backend`."""
    return requested or ("docker" if has_engine and name in CONTAINER_EXPERIMENTS else "process")


@click.command("report", short_help="Run the experiments and write the report")
@click.argument("names", nargs=-1, type=click.Choice(list(report.EXPERIMENTS)), metavar="[EXPERIMENT]...")
@option("--page", click.Path(path_type=Path), None, "Page to write. [default: OUT/report/README.md]")
@click.option("--redraw", is_flag=True, help="Measure nothing; redraw the plots from the stored results.")
@with_context
def whole_report(
    page: Path | None, as_json: bool, names: tuple[str, ...] = (), redraw: bool = False, **options: Any
) -> None:
    """Run the named experiments, or all of them, and write a page with their results. The other experiments
    keep their stored results.

    Unless --backend or --quick is given, A-1 and A-3 run on containers if a Docker Engine has the image
    loadbalancer-server:latest.
    """
    if redraw and names:
        raise click.UsageError("--redraw measures nothing, so it takes no experiment names")
    context = make_context({**options, "as_json": as_json})
    context.folder = context.folder / "report"
    page = page or context.folder / "README.md"
    is_default = click.get_current_context().get_parameter_source("backend") is ParameterSource.DEFAULT
    requested = None if is_default else context.backend
    has_engine = is_default and not redraw and not context.quick and is_engine_available()
    for name in () if redraw else names or report.EXPERIMENTS:
        module, started_at = report.EXPERIMENTS[name], time.monotonic()
        context.backend = choose_report_backend(name, requested, has_engine=has_engine)
        click.echo(f"{name}: {module.TITLE}", err=True)
        save_and_print(context, name, asyncio.run(module.run(context)), as_json=as_json)
        click.echo(f"{name} took {time.monotonic() - started_at:.0f} s", err=True)
    saved = report.load_results(context.folder)
    if not saved:
        raise click.ClickException(f"{context.folder} has no results; run the report without --redraw")
    for entry in saved if redraw else ():
        report.save_plots(context.folder, entry)
    report.write_report(page, context.folder, saved)
    click.echo(f"wrote {page}", err=True)


experiments |= {"load": load, "report": whole_report}
