"""Finds the `x-loadbalancer` sections that `up` does not use.

Compose's JSON lacks most of them. Each further call of Compose delays `up`, so it is made only if the text of
the files gives a reason. Any section may hold a password, so all notices count as ones about access.
"""

import os
import re
from collections.abc import Collection, Iterator, Sequence
from difflib import SequenceMatcher
from pathlib import Path

from loadbalancer.cli.client.containers import COMPOSE_FILES
from loadbalancer.cli.compose.reading.model import Model
from loadbalancer.cli.compose.reading.project import ComposeProject
from loadbalancer.cli.compose.reading.settings import EXTENSION
from loadbalancer.config.loader.value_notices import ALL_KEYS
from loadbalancer.config.notices import AccessNotice
from loadbalancer.config.settings import resolve_field
from loadbalancer.config.values.text_file import read_text

_NESTED_EXTENSION = re.compile(r"""[ {,]["']?(x-[\w-]+)["']?[:.]""")
_YAML_KEY = re.compile(r"^( *)([\w.-]+):", re.MULTILINE)
_INCLUDE_SECTION = re.compile(r"^include:.*(?:\n(?:[ #\r-].*)?$)*", re.MULTILINE)


def check_sections(project: ComposeProject, webs: Collection[str]) -> list[AccessNotice]:
    """Return a notice for each section that is not used. `webs` are the services that are balanced."""
    texts = _read_files(_list_files(project.options.files))
    notices = [*check_model(project.model, webs)]

    if any(_is_similar(key) for text in texts.values() for key in _NESTED_EXTENSION.findall(text)):
        notices += check_nested_sections(project.read_yaml())

    used = project.model.get(EXTENSION)
    files = [file for file, text in texts.items() if EXTENSION in text]
    if len(texts) > 1 and (len(files) > 1 or not used):
        for file in files:
            if lost := [*list_lost_keys(project.read_single_file(file).get(EXTENSION), used)]:
                notices.append(
                    f"{EXTENSION} in {os.path.relpath(file)}: Compose drops {', '.join(lost)} when it "
                    "combines the files; put the whole section into the last file, not into an included one"
                )

    return [*map(AccessNotice, notices)]


def check_model(model: Model, webs: Collection[str]) -> Iterator[str]:
    """Yield a notice for a misspelled section, and for the table of a service that is not balanced."""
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
            yield f"{key}: is not read, and has no effect; did you mean {EXTENSION}?"

    for name in tables:
        if name not in webs:
            yield (
                f"{EXTENSION}.service.{name}: has no effect, because {name} is not a web service; name it in "
                f"`up`, or for a worker, write {EXTENSION}.process.{name}"
            )


def check_nested_sections(text: str) -> Iterator[str]:
    """Yield a notice for each section below the top level. `text` is the YAML that Compose prints."""
    parents: dict[int, str] = {}
    for indent, key in _YAML_KEY.findall(text):
        parents = {depth: name for depth, name in parents.items() if depth < len(indent)}
        parents[len(indent)] = key

        if indent and _is_similar(key.partition(".")[0]):
            yield (
                f"{'.'.join(parents.values())}: is not read there, and has no effect; move its keys to "
                f"{EXTENSION} at the top level of the file, or to {EXTENSION}.service.NAME"
            )


def list_lost_keys(written: object, used: object, prefix: str = "") -> Iterator[str]:
    """Yield the dotted keys of the mapping `written` that `used` lacks."""
    if not isinstance(written, dict):
        return

    for key, value in written.items():
        if isinstance(used, dict) and key in used:
            yield from list_lost_keys(value, used[key], f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}"


def _is_similar(key: str) -> bool:
    is_close = SequenceMatcher(None, key.lower(), EXTENSION).ratio() >= 0.75
    return key == "x-lb" or (key.startswith("x-") and is_close)


def _list_files(given: Sequence[str]) -> list[Path]:
    """Return the files that Compose reads. It has no command that lists them."""
    names = given or [name for name in os.environ.get("COMPOSE_FILE", "").split(os.pathsep) if name]
    if not names:
        overrides = [name.replace(".", ".override.") for name in COMPOSE_FILES]
        names = [next(filter(os.path.isfile, group), "") for group in (COMPOSE_FILES, overrides)]
    return [Path(name) for name in names if name]


def _read_files(files: Sequence[Path]) -> dict[str, str]:
    """Return the text of the files and of those that they include, by path."""
    texts: dict[str, str] = {}
    pending = [*files]
    while pending:
        path = os.path.realpath(pending.pop(0))
        if path in texts or not os.path.isfile(path):  # Compose also reads pipes and Git repositories.
            continue

        try:
            texts[path] = read_text(path)
        except ValueError:
            continue

        for section in _INCLUDE_SECTION.findall(texts[path]):
            names = re.findall(r"[\w./-]+\.ya?ml", re.sub("#.*", "", section))
            pending += [Path(path).parent / name for name in names]
    return texts
