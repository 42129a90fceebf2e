"""The command-line options that all experiments share."""

import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import click

from analysis.context import RESULTS_FOLDER, ExperimentContext
from analysis.simulation.click_helpers import combine_options, option
from loadbalancer.config.loader.routing_files import parse_policy_option, validate_policy

REQUESTS, QUICK_REQUESTS = 10_000, 1_000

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


def check_policy(value: str) -> str:
    """Return a value of `--policy` unchanged, or raise `ValueError` if the load balancer would refuse it."""
    policy = parse_policy_option(value)
    if not isinstance(policy, str):
        with redirect_stdout(sys.stderr):
            validate_policy(policy, replicas=3)
    return value


def make_context(options: dict[str, Any]) -> ExperimentContext:
    return ExperimentContext(
        folder=options["out"],
        backend=options["backend"],
        requests=options["requests"] or (QUICK_REQUESTS if options["quick"] else REQUESTS),
        seed=options["seed"],
        quick=options["quick"],
        ring=options.get("ring"),
        policy=options.get("policy"),
        show=sys.stderr.isatty() and not options["as_json"],
        command="python -m analysis " + " ".join(sys.argv[1:]),
    )
