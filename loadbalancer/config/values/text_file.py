"""Reads the text files that users supply, as editors and shells save them."""

import re
import tomllib
import unicodedata
from pathlib import Path
from typing import Any

import webencodings

MAX_TEXT_BYTES = 64 * 1024 * 1024
"""A larger file was named by mistake, and might not fit into memory."""

MAX_CONFIG_FILE_BYTES = 4 * 1024 * 1024
"""The limit for TOML and Compose files, whose parsers are slow. The admin API accepts no more either."""

MAX_TOML_ITEMS = 200_000
"""The most keys and list items of a TOML file. The parser needs up to a kilobyte for each."""

MAX_IGNORE_FILE_BYTES = 1024 * 1024
"""Each pattern of a `.gitignore` or `.dockerignore` becomes a regular expression."""

MAX_NESTING = 50
"""The most levels of a TOML or JSON document. No key needs a fifth of this, and the checks are recursive."""

_MISREAD_CRLF = b"\r\n".decode("utf-16-le")
"""This code point is unassigned, so no real text has it."""

_TOML_TOKEN = re.compile(
    r"""
    "{3}(?:[^"\\]|\\.|"(?!""))*+"{3} | '{3}.*?'{3} | "(?:[^"\\\n]|\\.)*+" | '[^'\n]*+' | \#[^\n]*
    | \\["\\]  # Otherwise each escaped quote of an unclosed string would start another search for its end.
    | (?P<non_ascii>[^\0-\x7f])
    """,
    re.VERBOSE | re.DOTALL,
)
"""Matches TOML strings and comments, and any non-ASCII character outside them. TOML allows such characters
only inside strings and comments.
"""


class MissingFileError(ValueError):
    """The file does not exist."""


class NotTextError(ValueError):
    """The contents of a file are not text in a supported encoding."""


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, or UTF-16 with a byte order mark, and convert all line endings to line feeds.

    Legacy code pages are never guessed, because a wrong guess would change values silently.

    Args:
        errors: The handler for invalid bytes, as in `bytes.decode`.

    Raises:
        NotTextError: The contents are not such text. The message names the line.
    """
    try:
        text = _normalize_newlines(webencodings.decode(data, "utf-8", errors)[0])
    except UnicodeDecodeError as error:
        line = _normalize_newlines(error.object[: error.start].decode(error.encoding)).count("\n") + 1
        raise NotTextError(
            f"line {line} is not valid {error.encoding.upper()}; save the file as UTF-8"
        ) from None

    # UTF-16 without a mark is valid UTF-8, in which a NUL accompanies each ASCII character.
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise NotTextError(
            f"line {line} has NUL bytes, like the UTF-16 that PowerShell's >> appends; type that line again, "
            "and save the file as UTF-8"
        )

    # In a UTF-16 file, each pair of bytes of an 8-bit line makes one character, so its line ending is lost.
    if _MISREAD_CRLF in text or (data.endswith(b"\n") and not text.endswith("\n")):
        line = text.partition(_MISREAD_CRLF)[0].count("\n") + 1
        raise NotTextError(
            f"line {line} is not UTF-16 like the rest of the file; type that line again, and save the file "
            "as UTF-8"
        )
    return text


def _normalize_newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_bytes(path: str | Path, max_bytes: int | None) -> bytes:
    """Read a file that a user has named. One above `max_bytes` is refused without being read to its end.

    Raises:
        ValueError: The file cannot be read. The message has the path and the reason.
    """
    try:
        with Path(path).open("rb") as file:
            data = file.read(-1 if max_bytes is None else max_bytes + 1)
    except FileNotFoundError as error:
        raise MissingFileError(f"cannot read {path}: {error.strerror}") from None
    except OSError as error:
        raise ValueError(f"cannot read {path}: {error.strerror}") from None
    except ValueError as error:
        raise ValueError(f"cannot read {path}: {error}") from None

    if max_bytes is not None and len(data) > max_bytes:
        raise ValueError(f"cannot read {path}: it has more than {max_bytes:,} bytes; make it smaller")
    return data


def read_text(path: str | Path, *, max_bytes: int | None = MAX_TEXT_BYTES) -> str:
    """Read a file with `read_bytes`, and decode it with `decode_text`."""
    try:
        return decode_text(read_bytes(path, max_bytes))
    except NotTextError as error:
        raise NotTextError(f"cannot read {path}: {error}") from None


def read_toml(path: str | Path) -> dict[str, Any]:
    """Read a TOML file.

    Raises:
        ValueError: The file cannot be read. The message has the path, the reason and the position.
    """
    text = read_text(path, max_bytes=MAX_CONFIG_FILE_BYTES)
    too_deep = ValueError(f"{path} nests keys or arrays more than {MAX_NESTING} levels deep; flatten them")

    # Outside strings and comments, the punctuation shows how much work the parser would have.
    syntax = _TOML_TOKEN.sub("_", text)
    if _has_overlong_key(syntax):
        raise too_deep
    if sum(map(syntax.count, "=.,[")) > MAX_TOML_ITEMS:
        raise ValueError(f"{path} has more than {MAX_TOML_ITEMS:,} keys and list items; make it smaller")

    try:
        table = tomllib.loads(text)
    except RecursionError:
        raise too_deep from None
    except tomllib.TOMLDecodeError as error:
        positions = (token.start() for token in _TOML_TOKEN.finditer(text) if token["non_ascii"])
        hint = next(filter(None, (describe_lookalike(text, position) for position in positions)), "")
        message = f"{path} is not valid TOML: {error}"
        if hint:
            message += f"; {hint}"
        raise ValueError(message) from None

    if is_too_deep(table):
        raise too_deep
    return table


def _has_overlong_key(syntax: str) -> bool:
    """Return whether a dotted key has too many parts. The parser's memory grows with their square."""
    # Only a key has more than one dot.
    return any(piece.count(".") > MAX_NESTING for piece in re.findall(r"\.[^\n=,]*", syntax))


def is_too_deep(value: object, depth: int = 0) -> bool:
    """Return whether a parsed document has more than `MAX_NESTING` levels."""
    if not isinstance(value, dict | list):
        return False

    items = value.values() if isinstance(value, dict) else value
    return depth > MAX_NESTING or any(is_too_deep(item, depth + 1) for item in items)


def describe_lookalike(text: str, position: int) -> str:
    """Explain a syntax error caused by a typographic quote, dash or space at `position`. Word processors
    substitute these for ASCII characters.

    Returns:
        A message with the line, the column and how to fix it, or an empty string for any other character.
    """
    character = text[position : position + 1]
    if character.isascii():
        return ""
    category = unicodedata.category(character)
    if category in ("Pi", "Pf") or character in "\u201a\u201e":
        hint = "replace typographic quotes with straight ones"
    elif category == "Pd":
        hint = "replace it with a hyphen"
    elif category in ("Zs", "Cf"):
        hint = "delete it, or replace it with a plain space"
    else:
        return ""
    line, column = text.count("\n", 0, position) + 1, position - text.rfind("\n", 0, position)
    return f"line {line}, column {column} has U+{ord(character):04X} {unicodedata.name(character)}: {hint}"
