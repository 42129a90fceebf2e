"""When a command repeats a warning about access."""

import click
import pytest
from click.testing import CliRunner

from loadbalancer.cli.output.plan_notes import print_notes
from loadbalancer.config.notices import AccessNotice, to_plan_note


@pytest.mark.parametrize("err", [False, True])
@pytest.mark.parametrize(("progress", "expected"), [("", "other a b"), ("step\n", "other a b step a b")])
def test_warnings_are_repeated_in_order_and_only_after_other_output(progress, expected, err):
    @click.command()
    def up():
        print_notes(map(to_plan_note, [AccessNotice("a"), "other"]))
        print_notes(map(to_plan_note, [AccessNotice("a"), AccessNotice("b")]))
        click.echo(progress, nl=False, err=err)

    assert CliRunner().invoke(up).output.replace("warning:", "").split() == expected.split()
