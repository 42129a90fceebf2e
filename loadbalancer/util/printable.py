"""Escapes untrusted text for a terminal, where control characters could hide or forge lines."""

import re

_ANSI_COLOR = re.compile(r"\x1b\[[0-9;]{0,40}m")

_SPACE = re.compile(r"[\t\xa0\u2000-\u200a\u202f\u205f\u3000]")
"""Python counts these spaces as unprintable. pnpm, for example, puts thin ones around its error codes."""

_CONTROL = re.compile(
    r"\x1b\[[0-?]*[ -/]*[@-~]"  # A control sequence, which may set a color
    r"|\x1b[\]PX^_][^\x07\x1b\n]*(?:\x07|\x1b\\)"  # A control string, such as a window's title
    r"|\x1b[ -/]*[0-~]"
    r"|[\x00-\x08\x0b-\x1f\x7f-\x9f]"
)
"""Matches an escape sequence of ECMA-48, or a control character other than a tab and a line feed."""


def drop_escapes(line: str) -> str:
    """Return a line with its colors, but without anything else that a terminal would obey."""
    kept = _CONTROL.sub(lambda match: match[0] if _ANSI_COLOR.fullmatch(match[0]) else "", line)

    # A color that stayed on could make all later lines invisible.
    return f"{kept}\x1b[0m" if "\x1b" in kept else kept


def make_printable(text: str) -> str:
    """Return the text as one line, with ANSI colors removed and unprintable characters escaped."""
    if text.isprintable():
        return text
    plain = _SPACE.sub(" ", _ANSI_COLOR.sub("", text))
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in plain)
