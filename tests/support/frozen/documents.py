"""Reads and writes the files in `tests/frozen`.

A placeholder such as `@ROOT@` stands for a value that belongs to one machine or one run.
"""

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

FROZEN = Path(__file__).parents[2] / "frozen"

LINE_LENGTH = 400
"""A value gets a single line if it fits. With a line for each key, the files would be ten times as long."""

EXAMPLE_VALUES = {"ROOT": "/srv/frozen", "PORT": "5000", "UPSTREAM_PORT": "5001", "RUN": "0123abcd"}
"""Values of the placeholders for a test that starts nothing."""


def parse_release(release: str) -> tuple[int, ...]:
    return tuple(map(int, release.split(".")))


def list_releases(kind: str, file: str = "state.json") -> list[str]:
    """Return the releases that have a file in `tests/frozen/KIND`, oldest first."""
    return sorted((path.parent.name for path in (FROZEN / kind).glob(f"*/{file}")), key=parse_release)


def sample_releases(releases: Sequence[str]) -> list[object]:
    """Return a test case for each release.

    CI runs the oldest release, which differs most from the current code, and the latest, which most users
    upgrade from. The releases in between are marked `long`, so a new release does not make CI slower.
    """
    in_ci = (releases[0], releases[-1])
    return [pytest.param(release, marks=() if release in in_ci else pytest.mark.long) for release in releases]


def read_document(path: Path, values: Mapping[str, str] = EXAMPLE_VALUES) -> Any:
    """Parse a frozen file, with `values` in place of its placeholders."""
    text = path.read_text("utf-8")
    for name, value in values.items():
        text = text.replace(f"@{name}@", json.dumps(value)[1:-1])
    return json.loads(text)


def write_document(path: Path, document: Any, values: Mapping[str, str]) -> None:
    """Write a frozen file, with placeholders in place of `values`."""
    text = _format(document, "") + "\n"
    for name, value in values.items():
        # The digits of a port can also be part of a time or a digest.
        pattern = rf"(?<=[:=-]){value}\b" if name.endswith("PORT") else re.escape(value)
        text = re.sub(pattern, f"@{name}@", text)

    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, "utf-8")


def _format(value: Any, indent: str) -> str:
    line = json.dumps(value, ensure_ascii=False)
    if len(line) <= LINE_LENGTH or not isinstance(value, dict | list):
        return line

    inner = indent + " "
    if isinstance(value, list):
        return "[\n" + ",\n".join(inner + _format(item, inner) for item in value) + f"\n{indent}]"
    items = (f"{inner}{json.dumps(key)}: {_format(item, inner)}" for key, item in value.items())
    return "{\n" + ",\n".join(items) + f"\n{indent}}}"
