"""Declares the `simulate` options that describe a run, and converts them to `Settings`."""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import click

from analysis.simulation import algorithm as algorithms
from analysis.simulation import delays, exercises, faults, ordered_world, script
from analysis.simulation.click_helpers import combine_options, option
from analysis.simulation.clients import CHECKS
from analysis.simulation.delays import DelayDistribution
from analysis.simulation.faults import Draws, Fault, Storage
from analysis.simulation.settings import Role, Settings

MAX_RANDOM_FAULTS = 100
"""Maximum number of random faults of one kind."""
DRAW_FIELDS = {
    "crash": "crashes",
    "pause": "pauses",
    "partition": "partitions",
    "slow": "slows",
    "skew": "skews",
}
"""Maps each fault option name to the `Draws` field that counts random faults of that kind."""


class NonNanFloatRange(click.FloatRange):
    """A float range that also rejects NaN, which would otherwise pass every bounds check."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        number = super().convert(value, param, ctx)
        if math.isnan(number):
            self.fail(f"{value!r} is not a number", param, ctx)
        return number


class DelayParamType(click.ParamType[DelayDistribution]):
    """Click parameter type for a delay distribution, such as `1:10`. With `positive`, zero is rejected."""

    name = "steps"

    def __init__(self, *, positive: bool) -> None:
        self._must_be_positive = positive

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> DelayDistribution:
        if isinstance(value, DelayDistribution):
            return value
        try:
            delay = delays.parse_delay(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if self._must_be_positive and delay.first < delays.MIN_DELAY_STEPS:
            self.fail(f"{value!r}: a message takes at least {delays.MIN_DELAY_STEPS:g} steps", param, ctx)
        return delay


class FaultParamType(click.ParamType["Fault | tuple[int, Storage]"]):
    """Click parameter type that accepts one fault, such as `n1@100:200`, or a number of random faults."""

    def __init__(self, kind: str) -> None:
        self.name = kind

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> Fault | tuple[int, Storage]:
        count, _, storage = value.partition(":")
        if (
            count.isascii()
            and count.isdigit()
            and storage in ("", *(["lost"] if self.name == "crash" else []))
        ):
            if len(count) > 3 or int(count) > MAX_RANDOM_FAULTS:
                self.fail(f"{value!r}: at most {MAX_RANDOM_FAULTS} can be drawn at random", param, ctx)
            return int(count), Storage(storage or "kept")
        try:
            return faults.parse_fault(self.name, value)
        except ValueError as error:
            self.fail(f"{error}, or a number of them, which are drawn at random", param, ctx)


_RATE = NonNanFloatRange(0, 1)
world_options = combine_options(
    click.option("--nodes", type=click.IntRange(1, 100), default=5, show_default=True, help="Nodes."),
    click.option("--clients", type=click.IntRange(0, 100), default=3, show_default=True, help="Clients."),
    option("--steps", click.IntRange(1, 10_000_000), 2000, "Steps to run."),
    click.option("--seed", type=int, default=1, show_default=True, help="Seed of all random numbers."),
    option(
        "--delay",
        DelayParamType(positive=True),
        "1:10",
        "Steps that a message takes: 5, 1:10, exponential:MEAN, lognormal:MEDIAN:SIGMA.",
    ),
    click.option("--loss", type=_RATE, default=0.0, help="Fraction of messages that are lost."),
    click.option("--duplicate", type=_RATE, default=0.0, help="Fraction of messages that arrive twice."),
    click.option("--reorder", type=_RATE, default=0.0, help="Fraction of messages that others overtake."),
    option("--late", _RATE, 0.0, "Fraction of a node's bursts of messages in which most are held back."),
    option("--lateness", NonNanFloatRange(0, 1e6), 300.0, "Maximum steps for which --late holds a message."),
    click.option("--late-alike", is_flag=True, help="With --late: hold back equal requests to a node alike."),
    click.option("--late-one-way", is_flag=True, help="With --late: hold back only one-way messages."),
    option(
        "--stable-from",
        NonNanFloatRange(0, 1e9),
        None,
        "Step from which no message is lost, duplicated or late.",
    ),
    option(
        "--client-delay",
        NonNanFloatRange(delays.MIN_DELAY_STEPS, 1e6),
        None,
        "Steps that messages to and from clients take. They are then never lost or late.",
    ),
    click.option("--ordered", is_flag=True, help="Keep the order of messages on each link."),
    *(
        click.option(
            f"--{kind}",
            type=FaultParamType(kind),
            multiple=True,
            help=f"{forms}; or a number of random faults.",
        )
        for kind, (_, forms) in faults.FAULT_SYNTAX.items()
    ),
    option(
        "--apart",
        NonNanFloatRange(0, 1e9),
        None,
        "Minimum steps from a restart to the next random crash. By default, crashes may overlap.",
    ),
)
"""Adds the options for cluster size, network behavior and faults."""


client_options = combine_options(
    option(
        "--roles", None, "both", "Comma-separated client roles, assigned cyclically: both, reader, writer."
    ),
    option(
        "--pause-between", DelayParamType(positive=False), "0:20", "Steps between two operations of a client."
    ),
    click.option(
        "--client-timeout",
        "--patience",
        "patience",
        type=NonNanFloatRange(1, 1_000_000),
        default=200.0,
        show_default=True,
        help="Request timeout of a client, in steps.",
    ),
    click.option("--operations", type=click.IntRange(0), help="Maximum operations of each client."),
    option(
        "--settle",
        click.IntRange(0, 10_000_000),
        1000,
        "Steps without clients and faults before `converges` compares the nodes.",
    ),
    option(
        "--check", click.Choice(CHECKS), None, "Consistency check. Defaults to the algorithm's guarantee."
    ),
    click.option("--script", default="", help="Operations of each client: n1:write/n2:read,n3:read."),
    click.option("--order", default="", help="Order of all events, as printed by an exhaustive search."),
    click.option(
        "--require-responses",
        "answered",
        is_flag=True,
        help="Require every operation to succeed, or those that the exercise names.",
    ),
    option(
        "--exercise",
        click.Choice(list(exercises.load_exercises())),
        None,
        "Check a solution of this exercise.",
    ),
)
"""Adds the options for the workload and the consistency check."""


def settings_from_options(file: str, options: dict[str, Any]) -> Settings:
    """Build the settings of a run from parsed options.

    Raises:
        UsageError: A role or the script is invalid, or `--order` is given without `--script`.
    """
    drawn, schedule = Draws(apart=options.pop("apart")), []
    for kind, field in DRAW_FIELDS.items():
        for value in options.pop(kind):
            if isinstance(value, tuple):
                count, storage = value
                drawn = replace(drawn, **{field: getattr(drawn, field) + count})
                drawn = replace(drawn, storage=storage) if kind == "crash" else drawn
            else:
                schedule.append(value)
    try:
        roles = tuple(Role(role) for role in options.pop("roles").split(","))
    except ValueError:
        raise click.UsageError("--roles: write both, reader or writer, or several with commas") from None
    if options["script"]:
        try:
            options["clients"] = len(script.parse_script(options["script"]))
        except ValueError as error:
            raise click.UsageError(f"--script: {error}") from None
    elif options["order"]:
        raise click.UsageError("--order needs the --script that it was found with")
    return Settings(
        file, faults=tuple(schedule), draws=drawn, roles=roles, pause=options.pop("pause_between"), **options
    )


def parse_settings(name: str, args: Sequence[str]) -> Settings:
    """Parse `simulate` arguments, such as `["--nodes", "3"]`, into settings for the algorithm `name`.

    Raises:
        UsageError: An option is invalid.
    """
    command = click.command("simulate", add_help_option=False)(world_options(client_options(lambda: None)))
    return settings_from_options(name, command.make_context("simulate", list(args)).params)


def validate_node_names(settings: Settings, algorithm: algorithms.Algorithm) -> None:
    """Raise `UsageError` if a fault, the script or the event order refers to an unknown node."""
    companions = (algorithm.with_stand_ins() if settings.order else algorithm).companions
    nodes = [*(f"n{number}" for number in range(1, settings.nodes + 1)), *companions]
    clients = [f"c{number}" for number in range(1, settings.clients + 1)]
    for steps in script.parse_script(settings.script).values() if settings.script else ():
        if unknown := {step.node for step in steps} - set(nodes[: settings.nodes]):
            raise click.UsageError(f"--script: there is no {min(unknown)}")
    for _, event in ordered_world.schedule_events(settings.order):
        match = ordered_world.EVENT_PATTERN.fullmatch(event)
        if not match or match["party"] not in (nodes if match["crash"] else [*nodes, *clients]):
            raise click.UsageError(f"--order: {event!r} is not a valid event in this world")
    for fault in settings.faults:
        known = (
            nodes
            if isinstance(fault, faults.CrashFault | faults.PauseFault | faults.ClockSkewFault)
            else [*nodes, *clients]
        )
        for name in faults.affected_ids(fault):
            if name not in known:
                raise click.UsageError(
                    f"{fault.option} {fault}: there is no {name}; there are {', '.join(known)}"
                )
