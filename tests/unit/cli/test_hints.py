"""Where a message gets the option `--destination`."""

import click
import pytest

from loadbalancer.cli.commands.root import commands
from loadbalancer.cli.output.hints import add_destination, set_destination


@pytest.mark.parametrize(
    "template",
    [
        "run `loadbalancer up{0}` again, or `loadbalancer down{0} web-test`",
        "run: loadbalancer jobs logs{0} --follow 1",
        "run: loadbalancer run{0} -- sh -c 'COMMAND'",
        "abort it (loadbalancer rollback{0})",
        "any words may precede loadbalancer up{0}, but `rollback` alone only names a command",
        "/opt/loadbalancer up is a path, and loadbalancer nonsense is no command",
        "start `loadbalancer serve`, or run: loadbalancer init",
    ],
)
def test_option_precedes_the_arguments_of_commands_that_take_it(template: str) -> None:
    message = template.format("")
    with click.Context(commands):
        assert add_destination(message) == message
        set_destination("test")
        assert add_destination(message, ["web-test"]) == template.format(" --destination test")
        assert add_destination(message, ["web"]) == message
