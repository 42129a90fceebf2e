"""How warnings and notes are printed."""

import click
import pytest

from loadbalancer.cli.output.messages import wrap_line
from loadbalancer.cli.output.plan_notes import print_notes


def test_wrapping_splits_no_word_and_no_command() -> None:
    line = "set start-timeout in /a/very/long/path, or `loadbalancer up`; then run: loadbalancer logs -f"
    assert wrap_line(line, 14).splitlines() == [
        "set",
        "  start-timeout",
        "  in",
        "  /a/very/long/path,",
        "  or",
        "  `loadbalancer up`;",
        "  then run:",
        "  loadbalancer logs -f",
    ]


@pytest.mark.wording
@pytest.mark.parametrize(("yes", "label"), [(False, "needs confirmation"), (True, "warning")])
def test_confirmed_note_is_only_a_warning(yes: bool, label: str, capsys: pytest.CaptureFixture[str]) -> None:
    with click.Context(click.Command("down")) as context:
        context.params["yes"] = yes
        print_notes([{"service": None, "code": "leaves_files", "message": "a", "cost": "data"}])

    assert capsys.readouterr().err == f"{label}: a\n"
