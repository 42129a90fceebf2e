"""Decodes the programs and traces that users give to the simulator."""

import io
import json
from typing import BinaryIO


def read_text(file: BinaryIO, max_bytes: int) -> str:
    """Decode a file as `json` would, and convert all line endings to line feeds.

    PowerShell's `--task > mine.py` writes UTF-16, which Python's own reader of source files refuses. The load
    balancer uses `webencodings`, but the simulator must run with no package except `click`.

    Raises:
        ValueError: The contents are not text, or are larger than `max_bytes`.
    """
    data = file.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise ValueError(f"the file has more than {max_bytes:,} bytes; give a smaller one")

    try:
        text = io.TextIOWrapper(io.BytesIO(data), json.detect_encoding(data)).read()
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding).count("\n") + 1
        name = error.encoding.upper()
        raise ValueError(f"line {line} is not valid {name}; save the file as UTF-8") from None

    if "\0" in text:
        raise ValueError("it has NUL bytes, which PowerShell's >> may append; save the file as UTF-8")

    # In a UTF-16 file, each pair of bytes of an 8-bit line makes one character, so its line ending is lost.
    if data.endswith(b"\n") and not text.endswith("\n"):
        raise ValueError("its last line is not UTF-16 like the rest; save the file as UTF-8")
    return text
