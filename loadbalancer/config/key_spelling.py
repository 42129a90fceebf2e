"""Writes the flags of `serve` in a message as the keys of a file. No I/O.

An option has one name, and the code that reports a problem with it does not know where it was set. A message
therefore names the flag, and whoever knows that the user has written a file passes the message through here.
"""

import re

from loadbalancer.config.settings import GLOBAL_OPTIONS, Settings, resolve_field

_FLAG_OR_LITERAL = re.compile(
    r"""
    \B'[^'\n]*' | "[^"\n]*" | `[^`\n]*`                                 # a value
    | \b(?:loadbalancer|deploy|serve|docker)\ (?:[a-z]+\ )*--[^;)\n]*   # a command with flags of its own
    | ;\ last\ output:.*                                                # the output of a program
    | (?<![\w-])--(?P<name>[a-z0-9-]+)
    """,
    re.VERBOSE,
)

_FOLDER_KEYS = ("include", "exclude")
"""The keys of the table form of `folder`, which are flags of `deploy`."""


def spell_as_keys(message: str) -> str:
    """Return `message` with the key of each service option in place of its flag."""

    def respell(match: re.Match[str]) -> str:
        field = resolve_field(match["name"] or "")
        is_service_option = field in Settings.model_fields and field not in GLOBAL_OPTIONS
        if is_service_option or field in _FOLDER_KEYS:
            return f"`{match['name']}`"
        return match[0]

    return _FLAG_OR_LITERAL.sub(respell, message)
