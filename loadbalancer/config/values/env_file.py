"""Parses environment files in the syntax of Docker Compose's `env_file`, which most such files use.

A value may be quoted, and a quoted value may span lines. An inline comment starts with a space and `#`.
`$NAME` and `${NAME}` are interpolated except in single quotes, and `$$` is a literal `$`. The parser follows
"Syntax for environment files" in the Compose documentation, and Compose 2.26 where the documentation is
silent.

Some files are written for `docker run --env-file`, which takes `pa$word` literally. A `$word` without braces
is therefore preserved if no such variable is set, whereas Compose removes it. An unset `${NAME}` is empty, as
in Compose. Both cases produce a warning.

A `$$`, or a `$word` that is replaced, may likewise be part of a password, so it gets a warning too.

Text after a closing quote is an error, even where Compose drops it or takes it for another variable. Earlier
releases dropped it, so the parser still returns their values and lets the caller decide.
"""

import re
from collections import ChainMap
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import reduce

from loadbalancer.config.lints.placeholders import is_secret_name
from loadbalancer.config.values.masked_names import is_base64_line, is_full_base64_line
from loadbalancer.config.values.validators import RESERVED_VARIABLES, is_variable_name

MAX_ENV_FILE_BYTES = 2 * 1024 * 1024
"""By default, Linux cannot start a program with a larger environment. Parsing a file takes many times its
size in memory.
"""

MAX_INTERPOLATED_CHARS = 4_000_000
"""How much text the references of one file may insert. Each line can double the length of a value."""

_IGNORED = re.compile(r"(?:\s|#[^\n]*)*")
_NAME = re.compile(r"(?:export[^\S\n]+(?=[^\s=:]))?(?P<name>[^=:\n]*)(?P<sign>[=:]?)[^\S\n]*")
_QUOTED = {quote: re.compile(rf"{quote}((?:[^{quote}\\]|\\.)*){quote}", re.DOTALL) for quote in "'\""}
_COMMENT = re.compile(r" #.*")
_COMPOSE_NAME = re.compile(r"[\w.\[\]-]+")
_ASSIGNMENT_LINE = re.compile(r"\n(?:export )?[A-Z_][A-Z0-9_]*=[^=\n]")
"""Matches a line of a value that looks like a variable. The padded last line of Base64 data does not."""

_COMMAND = re.compile(r"""("?)\$\(.*\)\1(?:\s+#.*)?""")
"""Matches the raw text of a value that a shell would replace with the output of a command."""

_COMMAND_NOT_RUN = (
    "a $(command) is not run, so the value is that text; write the command's output there, or use single "
    "quotes for a literal value"
)

_NO_ASSIGNMENT = (
    "is not of the form NAME=VALUE; if it continues a value, put quotes around that whole value, and "
    "otherwise write NAME without spaces or quotes"
)

MAX_BRACE_DEPTH = 16
"""How deep braces may be nested in a default value, as in `${A:-${B:-{}}}`."""

_BALANCED = reduce(lambda inner, _: rf"(?>[^{{}}]|\{{{inner}\}})*+", range(MAX_BRACE_DEPTH), r"[^{}]*+")
_REFERENCE = rf"""
    \$(?:
        (?P<dollar>\$)
        | (?P<plain>[A-Za-z_]\w*)
        | \{{(?P<name>[A-Za-z_]\w*) (?:(?P<sign>:?[-+?]) (?P<other>{_BALANCED}))?\}}
        | (?P<unclosed>\{{[A-Za-z_]\w*:?[-+?])
    )"""
_UNCLOSED_DEFAULT = (
    f"has a default whose braces do not match, or are nested more than {MAX_BRACE_DEPTH} deep; correct them, "
    "or use single quotes for a literal value"
)
_REFERENCES = re.compile(_REFERENCE, re.VERBOSE | re.ASCII)
_REFERENCES_AND_ESCAPES = re.compile(
    rf"""\\(?P<escape>[abfnrtv\\"$]|0[0-7]{{1,3}}) | {_REFERENCE}""", re.VERBOSE | re.ASCII
)
_ESCAPES = dict(zip("abfnrtv", "\a\b\f\n\r\t\v", strict=True))


@dataclass
class ParsedEnvFile:
    """The variables parsed from an environment file, and the names of those that the user should be warned
    about.

    Args:
        values: The variables, in file order.
        changed: Variables in whose value a `$$` or a `$NAME` without braces was replaced.
        unset_lines: The numbers of the lines that have only the name of an unset variable.
        reserved: Variables that were ignored because the load balancer sets them.
        unset_braced: Variables whose value refers to an unset `${NAME}`, which was replaced with an empty
            string.
        unset_bare: Variables whose value refers to an unset `$NAME`, which was kept as text.
        enclosing: Variables whose quoted value has a line that looks like another variable.
        errors: A message for each line of which a part was dropped or misread. It never has a value.
        comments: Variables whose value is nothing but what looks like a comment.
        commands: Variables whose value is nothing but a `$(command)`. For a secret, that is an error.
        base64_lines: The number of each first line that may continue a Base64 value.
    """

    values: dict[str, str] = field(default_factory=dict)
    changed: list[str] = field(default_factory=list)
    unset_lines: list[int] = field(default_factory=list)
    reserved: list[str] = field(default_factory=list)
    unset_braced: list[str] = field(default_factory=list)
    unset_bare: list[str] = field(default_factory=list)
    enclosing: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    comments: list[str] = field(default_factory=list)
    commands: list[str] = field(default_factory=list)
    base64_lines: list[int] = field(default_factory=list)

    def list_warnings(self, file: str) -> list[str]:
        """Return warnings about values and lines that may surprise. Each warning starts with `file`."""
        warnings = []
        if self.changed:
            warnings.append(
                f"{file}: {', '.join(self.changed)}: $$ and $NAME are replaced as in Docker Compose; use "
                "single quotes for a literal value, and ${NAME} for a reference"
            )
        if self.comments:
            warnings.append(
                f"{file}: {', '.join(self.comments)}: the value is not empty, but the text of the comment; "
                "move the comment to a line of its own, or put quotes around a value that starts with #"
            )
        if self.commands:
            warnings.append(f"{file}: {', '.join(self.commands)}: {_COMMAND_NOT_RUN}")

        warnings += (
            f"{file}: line {line} may continue the Base64 value above it, which is then cut short; put "
            "quotes around that whole value, or an empty line between two variables"
            for line in self.base64_lines
        )

        # The references are not quoted, because they may be part of a password.
        if self.unset_braced:
            warnings.append(
                f"{file}: {', '.join(self.unset_braced)}: a ${{NAME}} refers to an unset variable and is "
                "replaced with an empty string; set the variable, or write ${NAME:-} if that is intended"
            )
        if self.unset_bare:
            warnings.append(
                f"{file}: {', '.join(self.unset_bare)}: a $NAME refers to an unset variable and is kept as "
                "text, whereas Docker Compose removes it; write $$ for a literal $, or ${NAME:-} for a "
                "variable that may be unset"
            )

        # The name is not quoted either, because it may be the rest of a secret that lacks its quotes.
        warnings += (
            f"{file}: line {line}: ignored, because it names a variable that is not set; set the variable, "
            "or write NAME=VALUE"
            for line in self.unset_lines
        )

        if self.enclosing:
            warnings.append(
                f"{file}: {', '.join(self.enclosing)}: the value includes a line of the form NAME=VALUE; "
                "if that line is meant to be a variable, close the quote before it"
            )

        if self.reserved:
            warning = f"{file}: {', '.join(self.reserved)}: ignored, because the load balancer sets it"
            if "PORT" in self.reserved:
                warning += "; use --replica-port to set a container's port"
            if "HOSTNAME" in self.reserved:
                warning += "; use --env to override HOSTNAME"
            warnings.append(warning)

        return warnings


@dataclass
class _Scope:
    """The variables available for interpolating one value. It also records whether the value referred to an
    unset `${NAME}` or `$NAME`, whether a `$` without braces was replaced, and whether a default has no end.
    """

    variables: Mapping[str, str]
    has_unset_braced: bool = False
    has_unset_bare: bool = False
    has_replaced_bare: bool = False
    has_unclosed_default: bool = False
    interpolated_chars: int = 0
    """How much text references have inserted, in this value and the earlier ones."""

    def count_insertion(self, value: str) -> str:
        """Return the value of a reference, or raise `ValueError` if it exceeds the file's limit."""
        self.interpolated_chars += len(value)
        if self.interpolated_chars > MAX_INTERPOLATED_CHARS:
            raise ValueError(
                f"makes the file's references insert more than {MAX_INTERPOLATED_CHARS:,} characters; "
                "use fewer references, or single quotes for a literal value"
            )
        return value


def parse_env_file(text: str, environ: Mapping[str, str]) -> ParsedEnvFile:
    """Parse the contents of an environment file.

    Args:
        text: The contents, with LF line endings.
        environ: The load balancer's environment, for interpolation and for names that have no value.

    Raises:
        ValueError: A line cannot be parsed at all, or exceeds a limit. The message has the line number but
            never the value.
    """
    parsed = ParsedEnvFile()
    reserved_values: dict[str, str] = {}
    variables = ChainMap(dict(environ), parsed.values, reserved_values)
    scope = _Scope(variables)
    base64_lines = range(0)

    line, line_position = 1, 0
    position = _skip(_IGNORED, text, 0)
    while position < len(text) and (head := _NAME.match(text, position)) is not None:
        line += text.count("\n", line_position, position)
        line_position = position

        name = head["name"].strip()
        if not is_variable_name(name):
            # The text is not quoted, because it may include a secret, as in `KEY c2VjcmV0==`.
            raise ValueError(f"line {line} {_NO_ASSIGNMENT}")

        scope = _Scope(variables, interpolated_chars=scope.interpolated_chars)
        try:
            value, raw, position = _parse_value(text, head.end(), scope)
        except ValueError as error:
            raise ValueError(f"line {line}: the value of {name} {error}") from None

        if is_full_base64_line(raw) and (count := _count_base64_lines(text, position, len(raw), environ)):
            base64_lines = range(line + 1, line + 1 + count)
            parsed.base64_lines.append(line + 1)

        if line not in base64_lines and _is_stray_text(name, has_value=bool(head["sign"])):
            parsed.errors.append(f"line {line} {_NO_ASSIGNMENT}")
        elif problem := _find_quote_problem(raw, text[head.end() + len(raw) : position], line):
            parsed.errors.append(f"line {line}: the value of {name} {problem}")
        elif scope.has_unclosed_default:
            parsed.errors.append(f"line {line}: the value of {name} {_UNCLOSED_DEFAULT}")
        elif _ASSIGNMENT_LINE.search(raw):
            parsed.enclosing.append(name)

        # A file that `env` has written has the HOSTNAME of its machine, which no replica must get.
        if name in RESERVED_VARIABLES or name == "HOSTNAME":
            parsed.reserved.append(name)
            if head["sign"]:
                reserved_values[name] = value
        elif head["sign"]:
            _note_surprises(parsed, head, raw, value, scope)
            parsed.values.pop(name, None)
            parsed.values[name] = value
        elif name in environ:
            parsed.values[name] = environ[name]
        elif name not in parsed.values and line not in base64_lines:
            parsed.unset_lines.append(line)

        position = _skip(_IGNORED, text, position)

    return parsed


def _count_base64_lines(text: str, position: int, width: int, environ: Mapping[str, str]) -> int:
    """Return how many lines may continue a Base64 value of `width` characters that ends at `position`."""
    count = 0
    while True:
        start, position = position + 1, _find_line_end(text, position + 1)
        line = text[start:position].strip()

        # A name alone, such as HOME, takes its value from the environment.
        if len(line) > width or not is_base64_line(line) or line in environ:
            return count

        count += 1
        if len(line) < width or line.endswith("="):
            return count


def _note_surprises(parsed: ParsedEnvFile, head: re.Match[str], raw: str, value: str, scope: _Scope) -> None:
    """Record in `parsed` why the value of a variable may not be what its author means.

    Args:
        head: The match of `_NAME`.
        raw: The text of the value, with its quotes.
    """
    name = head["name"].strip()

    # Without any space, `#fff` and `#general` are ordinary values.
    if raw.startswith("#") and any(map(str.isspace, head[0][-1] + value)):
        parsed.comments.append(name)
    elif _COMMAND.fullmatch(raw):
        if is_secret_name(name):
            parsed.errors.append(f"{name} could be guessed: {_COMMAND_NOT_RUN}")
        else:
            parsed.commands.append(name)
    elif scope.has_replaced_bare:
        parsed.changed.append(name)

    if scope.has_unset_braced:
        parsed.unset_braced.append(name)
    if scope.has_unset_bare:
        parsed.unset_bare.append(name)


def _is_stray_text(name: str, *, has_value: bool) -> bool:
    """Return whether what stands in the place of a name is rather a piece of some value.

    Unlike Compose, `docker run` accepts names such as `a/b`, so they are fine if they have a value.
    """
    if has_value:
        return any(character in name for character in "\"'{}")
    return not _COMPOSE_NAME.fullmatch(name)


def _find_quote_problem(raw: str, rest: str, line: int) -> str:
    """Return what is wrong if a value's closing quote is followed by more than a comment, or else "".

    Args:
        raw: The text of the value, with its quotes.
        rest: What follows it on its last line.
        line: The number of its first line.
    """
    is_multiline = "\n" in raw
    # After several lines, a quote with `#` directly behind it more likely opens a value such as "#fff".
    is_comment = rest.lstrip().startswith("#") and not (is_multiline and rest.startswith("#"))
    if is_comment or not rest.strip():
        return ""
    quote = raw[0]
    if is_multiline:
        last_line = line + raw.count("\n")
        return f"runs up to a {quote} in the middle of line {last_line}; close its quote, or escape that one"
    other = "'" if quote == '"' else '"'
    return f"has text after its closing {quote}; put {other} around the whole value"


def _skip(pattern: re.Pattern[str], text: str, position: int) -> int:
    match = pattern.match(text, position)
    return position if match is None else match.end()


def _parse_value(text: str, position: int, scope: _Scope) -> tuple[str, str, int]:
    """Parse the variable value that starts at `position`. Return the parsed value, the raw text, and the
    offset at which the value's last line ends.
    """
    quote = text[position : position + 1]
    if quote in _QUOTED:
        quoted = _QUOTED[quote].match(text, position)
        if quoted is None:
            other = "'" if quote == '"' else '"'
            raise ValueError(f"has no closing {quote}; close the quote, or put {other} around the value")
        raw, inner, end = quoted[0], quoted[1], _find_line_end(text, quoted.end())
        if quote == "'":
            return inner.replace(r"\'", "'"), raw, end
        return _expand(inner, scope, _REFERENCES_AND_ESCAPES), raw, end
    end = _find_line_end(text, position)
    raw = text[position:end].rstrip()
    return _expand(_COMMENT.sub("", raw, count=1).rstrip(), scope, _REFERENCES), raw, end


def _find_line_end(text: str, position: int) -> int:
    end = text.find("\n", position)
    return len(text) if end < 0 else end


def _expand(text: str, scope: _Scope, pattern: re.Pattern[str]) -> str:
    """Replace the variable references in `text` with their values. If `pattern` is `_REFERENCES_AND_ESCAPES`,
    also decode backslash escapes.
    """

    def replace(match: re.Match[str]) -> str:
        parts = match.groupdict()
        if escape := parts.get("escape"):
            return chr(int(escape, 8) & 0xFF) if escape[0] == "0" else _ESCAPES.get(escape, escape)
        if parts["dollar"]:
            scope.has_replaced_bare = True
            return "$"
        if parts["unclosed"]:
            scope.has_unclosed_default = True
            return match[0]

        name, sign, other = parts["plain"] or parts["name"], parts["sign"] or "", parts["other"] or ""
        value = scope.variables.get(name)
        if not sign:
            if value is not None:
                scope.has_replaced_bare |= bool(parts["plain"])
                return scope.count_insertion(value)
            if parts["plain"]:
                scope.has_unset_bare = True
                return match[0]
            scope.has_unset_braced = True
            return ""

        # As in a shell, a sign with a colon treats an empty value as unset.
        is_set = bool(value) if sign.startswith(":") else value is not None
        if sign.endswith("+"):
            return _expand(other, scope, pattern) if is_set else ""
        if sign.endswith("?") and not is_set:
            raise ValueError(f"requires {name}, which has no value")
        return scope.count_insertion(value or "") if is_set else _expand(other, scope, pattern)

    return pattern.sub(replace, text)
