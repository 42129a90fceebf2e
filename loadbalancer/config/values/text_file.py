"""Decodes the text files that users supply, regardless of which editor or operating system saved them.

`server.text_file` duplicates these rules, because the `server` and `loadbalancer` packages may not import
each other. A test checks that the two modules agree.
"""

import codecs
import re
import tomllib
import unicodedata
from pathlib import Path
from typing import Any

MAX_TEXT_BYTES = 64 * 1024 * 1024
"""A larger file was named by mistake, and might not fit into memory."""

MAX_TOML_DEPTH = 50
"""No key needs a fifth of this, and the code that checks a table is recursive."""

_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # Before UTF-16, whose mark is a prefix of this one.
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",  # Windows PowerShell writes it with `>`.
    codecs.BOM_UTF16_BE: "utf-16",
}
_UNMARKED_UTF16 = {"utf-16-le": re.compile(rb"([^\0]\0){2}"), "utf-16-be": re.compile(rb"(\0[^\0]){2}")}
_CODING_DECLARATION = re.compile(rb"(?:[ \t\f]*(?:#.*)?\r?\n)??[ \t\f]*#.*?coding[:=][ \t]*([-\w.]+)")
"""The comment in the first two lines of a Python file that names its encoding (PEP 263)."""

_TOML_TOKEN = re.compile(
    r"""
    "{3}(?:[^\\]|\\.)*?"{3} | '{3}.*?'{3} | "(?:[^"\\\n]|\\.)*" | '[^'\n]*' | \#[^\n]*
    | (?P<non_ascii>[^\0-\x7f])
    """,
    re.VERBOSE | re.DOTALL,
)
"""Matches TOML strings and comments, and any non-ASCII character outside them. TOML allows such characters
only inside strings and comments.
"""


class MissingFileError(ValueError):
    """The file does not exist."""


def detect_encoding(data: bytes) -> str:
    """Return the encoding that a byte order mark, or the zero bytes of UTF-16 text, indicate at the start of
    `data`. The default is UTF-8.
    """
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if data.startswith(mark):
            return encoding
    return next((name for name, pattern in _UNMARKED_UTF16.items() if pattern.match(data)), "utf-8")


def decode_text(data: bytes, *, is_python: bool = False) -> str:
    """Decode the contents of a file, and convert all line endings to line feeds.

    Legacy code pages are never guessed, because a wrong guess would change values silently.

    Args:
        data: The contents.
        is_python: Whether the file is Python source, which may declare its encoding in a comment.

    Raises:
        ValueError: The contents cannot be decoded. The message names the line.
    """
    encoding = detect_encoding(data)
    if is_python and encoding == "utf-8" and (declaration := _CODING_DECLARATION.match(data)):
        encoding = declaration[1].decode()
    try:
        return _normalize_newlines(data.decode(encoding))
    except LookupError:
        raise ValueError(f"it declares the unknown encoding {encoding!r}; save the file as UTF-8") from None
    except UnicodeDecodeError as error:
        line = _normalize_newlines(error.object[: error.start].decode(encoding, "replace")).count("\n") + 1
        name = encoding.removesuffix("-sig").upper()
        raise ValueError(f"line {line} is not valid {name}; save the file as UTF-8") from None


def _normalize_newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: str | Path, *, is_python: bool = False, max_bytes: int | None = MAX_TEXT_BYTES) -> str:
    """Read a file, and decode it with `decode_text`.

    Args:
        max_bytes: The size above which the file is refused without being read to its end.

    Raises:
        ValueError: The file cannot be read. The message has the path and the reason.
    """
    try:
        with Path(path).open("rb") as file:
            data = file.read(-1 if max_bytes is None else max_bytes + 1)

        if max_bytes is not None and len(data) > max_bytes:
            raise ValueError(f"it has more than {max_bytes:,} bytes; move large values to files of their own")
        return decode_text(data, is_python=is_python)
    except FileNotFoundError as error:
        raise MissingFileError(f"cannot read {path}: {error.strerror}") from None
    except OSError as error:
        raise ValueError(f"cannot read {path}: {error.strerror}") from None
    except ValueError as error:
        raise ValueError(f"cannot read {path}: {error}") from None


def read_toml(path: str | Path) -> dict[str, Any]:
    """Read a TOML file.

    Raises:
        ValueError: The file cannot be read. The message has the path, the reason and the position.
    """
    text = read_text(path)
    too_deep = ValueError(f"{path} nests keys or arrays more than {MAX_TOML_DEPTH} levels deep; flatten them")
    if _has_overlong_key(text):
        raise too_deep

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

    if _is_too_deep(table):
        raise too_deep
    return table


def _has_overlong_key(text: str) -> bool:
    """Return whether a dotted key has too many parts. The parser's memory grows with their square."""
    if text.count(".") <= MAX_TOML_DEPTH:
        return False

    # Outside strings and comments, only a key has more than one dot.
    pieces = re.split(r"[\n=,]", _TOML_TOKEN.sub("_", text))
    return any(piece.count(".") > MAX_TOML_DEPTH for piece in pieces)


def _is_too_deep(value: object, depth: int = 0) -> bool:
    if not isinstance(value, dict | list):
        return False

    items = value.values() if isinstance(value, dict) else value
    return depth > MAX_TOML_DEPTH or any(_is_too_deep(item, depth + 1) for item in items)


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
