"""Declared data that leaves the site is a question for a person, and the last line for a script."""

import click
import pytest
from click.testing import CliRunner

from loadbalancer.api.findings import to_notes
from loadbalancer.cli.output import plan_notes
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.platform.plan.checks.volumes import check_detached_volumes

RUNNING = ServiceSpec(volumes=("rows:/data",))


@click.command()
@click.option("--yes", is_flag=True)
@click.option("--fail", is_flag=True)
def up(yes: bool, fail: bool) -> None:
    notes = to_notes(check_detached_volumes("shop", RUNNING, ServiceSpec(), RUNNING))
    plan_notes.print_notes(notes)
    plan_notes.confirm_notes(notes, yes=yes)
    if fail:
        raise click.ClickException("failed")
    click.echo("deployed")


@pytest.mark.parametrize(
    ("has_terminal", "arguments", "answer", "goes_on"),
    [
        (False, [], "n", True),
        (False, ["--fail"], "n", False),
        (True, [], "n", False),
        (True, [], "y", True),
        (True, ["--yes"], "n", True),
    ],
)
def test_removed_volume(monkeypatch, has_terminal, arguments, answer, goes_on) -> None:
    monkeypatch.setattr(plan_notes, "has_terminal", lambda: has_terminal)

    result = CliRunner().invoke(up, arguments, input=answer)

    assert (result.exit_code == 0) is goes_on
    assert result.output.count("rows:/data") == 1 + goes_on
    assert ("rows:/data" in result.output.splitlines()[-1]) is goes_on
