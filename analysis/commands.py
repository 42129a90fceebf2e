"""The experiment subcommands: one per experiment, and `report` to run them all.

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

from analysis import report
from analysis.context import Backend, ExperimentContext
from analysis.experiment_options import check_policy, make_context, with_context
from analysis.experiments.scale import is_engine_available
from analysis.load_command import load
from analysis.simulation.click_helpers import option
from loadbalancer.config.loader.custom_ring import parse_ring_option, simulate_distribution
from loadbalancer.routing.ring import preset_of

CONTAINER_EXPERIMENTS = ("a1", "a3")
"""The experiments that the report runs on containers if it can. A-2 and A-4 would start 180 containers only
to count their requests, so they use processes.
"""

experiments: dict[str, click.Command] = {}
"""The subcommands, keyed by name."""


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
                preset = preset_of(parse_ring_option(value))
                simulate_distribution(preset, 2, 100, seed=1)
            for warning in preset.warnings:
                click.echo(f"Warning: {warning}", err=True)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    return value


with_ring = option("--ring", None, None, "Measure this ring: a preset, or FILE.py.", callback=_validate_ring)


def _validate_policy(context: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    try:
        return value and check_policy(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


with_policy = option(
    "--policy", None, None, "Measure this FILE.py beside the built-in policies.", callback=_validate_policy
)


def make_experiment_command(name: str) -> click.Command:

    @with_context
    def command(as_json: bool, **options: Any) -> None:
        context = make_context({**options, "as_json": as_json})
        save_and_print(context, name, asyncio.run(report.ALL_EXPERIMENTS[name].run(context)), as_json=as_json)

    if name == "a1":
        command = with_policy(command)

    module = report.ALL_EXPERIMENTS[name]
    return click.command(name, help=module.__doc__, short_help=module.TITLE)(
        with_ring(command) if name in report.COURSEWORK_EXPERIMENTS else command
    )


for experiment_name in report.ALL_EXPERIMENTS:
    if experiment_name != "load":
        experiments[experiment_name] = make_experiment_command(experiment_name)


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
