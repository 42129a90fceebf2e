"""Decodes the text files that users supply to `server` and `analysis`.

`loadbalancer.config.values.text_file` applies the same rules. The two packages may not import each other, so
a test keeps them in agreement.
"""

import codecs
import re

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


def detect_encoding(data: bytes) -> str:
    """Return the Unicode encoding that a byte order mark or the NUL bytes at the start of `data` indicate.

    The default is UTF-8.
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
        raise ValueError(f"line {line} is not text in {name}; save the file as UTF-8") from None


def _normalize_newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")
