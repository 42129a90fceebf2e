"""Which changes get a warning about access, and when a command repeats it."""

import click
import pytest
from click.testing import CliRunner

from loadbalancer.cli.output.plan_notes import print_notes
from loadbalancer.config.access_controls import keep_stricter_access
from loadbalancer.config.notices import AccessNotice, to_plan_note
from loadbalancer.platform.plan.access_notes import check_removed_access


@pytest.mark.parametrize(
    ("old", "new", "is_removed"),
    [
        ("/u/:id", "/u/*", False),
        ("/u/:id/x", "/u/*/x", False),
        ("/o/*", "/o", False),
        ("/d.sql", "/*.sql", False),
        ("/admin.*", "/admin*", False),
        ("/a,/b", "/a /b", False),
        ("/metrics$", "/metrics", False),
        ("/.*", "/**/.*", False),
        ("/*", "/a", False),
        ("/a,/b", "/a", True),
        ("/*.sql", "/d.sql", True),
        ("/admin*", "/admin", True),
        ("/**/.git", "/.git /*/.git", True),
        ("/*/x", "/*", True),
        ("/o/*", "/o/x", True),
        ("/o", "", True),
    ],
)
def test_a_rewritten_private_path_is_not_removed(old, new, is_removed):
    running, wanted = {"private": [old]}, {"private": new.split()}

    assert any(check_removed_access("shop", running, wanted)) is is_removed
    assert old in keep_stricter_access(running, wanted)["private"]


@pytest.mark.parametrize(("prefixes", "is_removed"), [(["/api"], False), (["/api", "/"], True)])
def test_a_private_path_that_moves_below_the_route(prefixes, is_removed):
    notes = check_removed_access("shop", {"private": ["/a"]}, {"private": ["/api/a"]}, prefixes)
    assert any(notes) is is_removed


@pytest.mark.parametrize("err", [False, True])
@pytest.mark.parametrize(("progress", "expected"), [("", "other a b"), ("step\n", "other a b step a b")])
def test_warnings_are_repeated_in_order_and_only_after_other_output(progress, expected, err):
    @click.command()
    def up():
        print_notes(map(to_plan_note, [AccessNotice("a"), "other"]))
        print_notes(map(to_plan_note, [AccessNotice("a"), AccessNotice("b")]))
        click.echo(progress, nl=False, err=err)

    assert CliRunner().invoke(up).output.replace("warning:", "").split() == expected.split()
