"""Detects a single-value option, such as `--service`, that is given twice with different values. Click would
silently use the last value.
"""

import copy
from collections.abc import Sequence

import click

from loadbalancer.api.error_codes import ErrorCode

EXCLUSIVE_OPTIONS = frozenset(("--service", "--destination", "--image", "--build", "--folder"))
"""Options that select what a command acts on. Repeating one is an error, because the command would act on
only the last value and still report success.
"""

OVERRIDABLE_OPTIONS = frozenset(
    (
        *("--url", "--config", "--fleet", "--backend", "--host", "--port", "--admin-listen", "--command"),
        *("--before", "--tls-cert", "--tls-key", "--basic-auth", "--forward-auth", "--webhook", "--otlp"),
        *("--ring", "--hash", "--chart"),
    )
)
"""Options that a shell alias or a systemd unit may set and the user may override on purpose. If one is
repeated, the last value applies, with a warning.
"""

SERVER_COMMANDS = ("serve", "unit")
"""Commands for which a repeated option is only a warning, because a stored command line, such as that of a
systemd unit, must still start the load balancer.
"""


class RepeatedOptionError(click.UsageError):
    """An option that takes one value was given several different values."""

    code = ErrorCode.REPEATED_OPTION


def check_repeated_options(ctx: click.Context, args: Sequence[str]) -> None:
    """Print a warning or raise `RepeatedOptionError` for each single-value option that was given different
    values.
    """
    for option, values in _collect_targets(ctx, args).items():
        if len({*values}) < 2:
            continue
        if option in EXCLUSIVE_OPTIONS and ctx.command.name not in SERVER_COMMANDS:
            raise RepeatedOptionError(
                f"{option} takes one value, but got {' and '.join(values)}; run the command once for each",
                ctx,
            )
        # The values are left out, because a URL or a command may contain a password.
        click.echo(f"warning: {option} is given {len(values)} times; only the last value is used", err=True)


def _collect_targets(ctx: click.Context, args: Sequence[str]) -> dict[str, list[str]]:
    """Return every value given for each checked single-value option, by parsing the command line again as if
    those options were repeatable.
    """
    params = [copy.copy(param) for param in ctx.command.params]
    targets = [
        param
        for param in params
        if param.opts[0] in EXCLUSIVE_OPTIONS | OVERRIDABLE_OPTIONS and not param.multiple
    ]
    for param in targets:
        param.multiple = True
    try:
        values, _, _ = click.Command(None, params=params).make_parser(ctx).parse_args([*args])
    except click.UsageError:
        return {}  # The command's own parser reports it.
    return {param.opts[0]: values[param.name] for param in targets if param.name in values}
