"""Finds the `x-loadbalancer` sections that `up` does not use.

Compose's JSON lacks most of them. Each further call of Compose delays `up`, so it is made only if the text of
the files gives a reason.
"""

import os
import re
from collections.abc import Collection, Iterator
from difflib import SequenceMatcher
from typing import NamedTuple

from loadbalancer.cli.compose.reading.files import read_files
from loadbalancer.cli.compose.reading.model import Model, ProjectRefusedError
from loadbalancer.cli.compose.reading.project import ComposeProject
from loadbalancer.cli.compose.reading.settings import EXTENSION
from loadbalancer.config.access_controls import RESTRICTING_OPTIONS
from loadbalancer.config.loader.value_notices import ALL_KEYS
from loadbalancer.config.settings import resolve_field

_NESTED_EXTENSION = re.compile(r"""[ {,]["']?(x-[\w-]+)["']?[:.]""")
_YAML_KEY = re.compile(r"^( *)([\w.-]+):", re.MULTILINE)


class _UnusedSection(NamedTuple):
    message: str
    keys: Collection[str]
    """The keys that have no effect. Those of a nested table are joined with dots."""

    @property
    def has_control(self) -> bool:
        return any(resolve_field(key.rpartition(".")[2]) in RESTRICTING_OPTIONS for key in self.keys)


def check_sections(project: ComposeProject, webs: Collection[str]) -> list[str]:
    """Return a notice for each section that is not used. `webs` are the services that are balanced.

    Raises:
        ProjectRefusedError: Such a section has an access control.
    """
    texts = read_files(project.options.files)
    unused = [*_check_model(project.model, webs)]

    if any(_is_similar(key) for text in texts.values() for key in _NESTED_EXTENSION.findall(text)):
        unused += _check_nested_sections(project.read_yaml())

    used = project.model.get(EXTENSION)
    files = [file for file, text in texts.items() if EXTENSION in text]
    if len(texts) > 1 and (len(files) > 1 or not used):
        for file in files:
            if lost := [*list_lost_keys(project.read_single_file(file).get(EXTENSION), used)]:
                message = (
                    f"{EXTENSION} in {os.path.relpath(file)}: Compose drops {', '.join(lost)} when it "
                    "combines the files; put the whole section into the last file, not into an included one"
                )
                unused.append(_UnusedSection(message, lost))

    if errors := [section.message for section in unused if section.has_control]:
        raise ProjectRefusedError("\n".join(errors))
    return [section.message for section in unused]


def _check_model(model: Model, webs: Collection[str]) -> Iterator[_UnusedSection]:
    """Yield a misspelled section, and the table of a service that is not balanced."""
    used = model.get(EXTENSION) or {}
    tables = used.get("service") or {}

    for key, section in model.items():
        if key == EXTENSION or not _is_similar(key) or not isinstance(section, dict):
            continue

        # It may be a YAML anchor, either for the real section or for the project's own proxy.
        is_merged = any(
            not any(list_lost_keys(section, table))
            for table in (used, *tables.values(), *model["services"].values())
        )
        if not is_merged and any(resolve_field(name) in {*ALL_KEYS, "service"} for name in section):
            message = f"{key}: is not read, and has no effect; rename it to {EXTENSION}"
            yield _UnusedSection(message, [*list_lost_keys(section, None)])

    for name, table in tables.items():
        if name not in webs:
            message = (
                f"{EXTENSION}.service.{name}: has no effect, because {name} is not a web service; name it in "
                f"`up`, or for a worker, write {EXTENSION}.process.{name}"
            )
            yield _UnusedSection(message, [*list_lost_keys(table, None)])


def _check_nested_sections(text: str) -> Iterator[_UnusedSection]:
    """Yield each section below the top level. `text` is the YAML that Compose prints."""
    parents: dict[int, str] = {}
    sections: list[str] = []
    keys: list[str] = []
    for indent, key in _YAML_KEY.findall(text):
        parents = {depth: name for depth, name in parents.items() if depth < len(indent)}
        parents[len(indent)] = key

        keys.append(".".join(parents.values()))
        if indent and _is_similar(key.partition(".")[0]):
            sections.append(keys[-1])

    for section in sections:
        message = (
            f"{section}: is not read there, and has no effect; move its keys to {EXTENSION} at the top level "
            f"of the file, or to {EXTENSION}.service.NAME"
        )
        yield _UnusedSection(message, [key for key in keys if f"{key}.".startswith(f"{section}.")])


def list_lost_keys(written: object, used: object, prefix: str = "") -> Iterator[str]:
    """Yield the dotted key of each value in the mapping `written` that `used` lacks."""
    if not isinstance(written, dict):
        return

    kept = used if isinstance(used, dict) else {}
    for key, value in written.items():
        if value and isinstance(value, dict):
            yield from list_lost_keys(value, kept.get(key), f"{prefix}{key}.")
        elif key not in kept:
            yield f"{prefix}{key}"


def _is_similar(key: str) -> bool:
    is_close = SequenceMatcher(None, key.lower(), EXTENSION).ratio() >= 0.75
    return key == "x-lb" or (key.startswith("x-") and is_close)
