"""Command-line entry point: `python -m analysis SUBCOMMAND`.

Subcommands are imported lazily, because matplotlib and SQLAlchemy take longer to load than a short simulation
takes to run, and `make run` installs neither.
"""

import sys
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules
from typing import cast

import click

from analysis import CLONE_ONLY_MESSAGE, IS_CLONE, format_command

COMMAND_PATHS = {
    "bookings-rate": "analysis.scenarios.throughput:bookings_a_second",
    "client": "analysis.clients:client",
    "demo": "analysis.clients.demo:demo",
    "fleet-simulation": "analysis.simulation.fleet_command:fleet_simulation",
    "grade": "analysis.simulation.grade:grade",
    "likes-rate": "analysis.scenarios.throughput:likes_a_second",
    "load": "analysis.load_command:load",
    "product-simulation": "analysis.product_simulation.command:product_simulation",
    "replay": "analysis.simulation.command:replay_command",
    "requests-per-replica": "analysis.requests_per_replica:requests_per_replica",
    "simulate": "analysis.simulation.command:simulate",
}
"""The import path of each subcommand that has a module of its own."""

# Importing that package would load the load balancer, without which the simulator must run.
_EXPERIMENTS_FOLDER = str(Path(__file__).with_name("experiments"))

EXPERIMENTS = {*(module.name for module in iter_modules([_EXPERIMENTS_FOLDER])), "peers", "report"}
"""The subcommands that `analysis.commands` defines."""

HELP_SECTIONS = {
    "Benchmark and coursework experiments": ("load", "a1", "a2", "a3", "a4", "hang", "report"),
    "Routing and scaling experiments": ("disruption", "bounded", "policies", "cache", "scale", "scaling"),
    "Throughput": ("requests-per-replica", "peers"),
    "Sample services": ("demo", "client", "likes-rate", "bookings-rate"),
    "Simulator and exercises": ("simulate", "replay", "grade"),
    "Simulations of the load balancer": ("fleet-simulation", "simulated", "product-simulation"),
}
"""The sections of `--help`, with their subcommands."""

UNAVAILABLE_COMMANDS = set() if IS_CLONE else {"peers"}


class LazyCommandGroup(click.Group):
    """A command group that imports subcommands on demand and accepts `A-1` as an alias of `a1`."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted({*COMMAND_PATHS, *EXPERIMENTS} - UNAVAILABLE_COMMANDS)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        available = self.list_commands(ctx)
        others = [name for name in available if not any(name in names for names in HELP_SECTIONS.values())]
        width = max(map(len, available))
        for title, names in [*HELP_SECTIONS.items(), ("Other commands", others)]:
            rows = [
                (name.ljust(width), command.get_short_help_str(limit=120))
                for name in names
                if name in available and (command := self.get_command(ctx, name))
            ]
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        name = cmd_name.lower()
        if name not in COMMAND_PATHS and name not in EXPERIMENTS:
            name = name.replace("-", "")
        if name in UNAVAILABLE_COMMANDS:
            raise click.ClickException(f"{name} {CLONE_ONLY_MESSAGE}")
        try:
            if name in COMMAND_PATHS:
                module, _, function = COMMAND_PATHS[name].partition(":")
                return cast(click.Command, getattr(import_module(module), function))
            if name in EXPERIMENTS:
                return cast(click.Command, import_module("analysis.commands").experiments[name])
        except ModuleNotFoundError as error:
            return _missing_package_command(name, error)
        return None


def _missing_package_command(name: str, error: ModuleNotFoundError) -> click.Command:
    """Return a placeholder command that appears in the help and reports the missing package when run."""

    @click.command(
        name,
        short_help=f"(needs the package {error.name})",
        add_help_option=False,
        context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
    )
    def command() -> None:
        raise error

    return command


@click.group(
    cls=LazyCommandGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110}
)
def commands() -> None:
    """Run experiments on the load balancer and plot the results."""


def main() -> None:
    try:
        commands(prog_name=format_command())
    except ModuleNotFoundError as error:
        sys.exit(
            f"analysis: the package {error.name} is missing; to install it, run `make .venv/.installed-dev`"
        )


if __name__ == "__main__":
    main()
