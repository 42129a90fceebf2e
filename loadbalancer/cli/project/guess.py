"""The result of a rule of `init`, and what several rules share."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from loadbalancer.artifacts.file_selection import EXCLUDED_FOLDER_MARKERS, EXCLUDED_NAMES
from loadbalancer.artifacts.folder_depth import walk_folder

Value = str | int | bool | list[str] | dict[str, str]

COMMAND_STEP = "set `command` in lb.toml to a command that serves HTTP on $PORT"

BROWSER_SUFFIXES = (".js", ".mjs", ".ts")
"""A program with one of these may run in a browser as well as on a server."""

_PROGRAM_SUFFIXES = (
    *BROWSER_SUFFIXES,
    *(".cjs", ".py", ".go", ".rb", ".ru", ".erb", ".php", ".phtml", ".pl", ".cgi"),
    *(".java", ".jsp", ".cs", ".cshtml", ".asp", ".aspx", ".rs", ".ex"),
)


@dataclass
class Guess:
    """What a rule has found, the keys that follow from it, and what the user must still do.

    Args:
        build: The commands that make up `build-command`.
        notes: Sentences about what the rule has chosen.
        missing_file_step: The step that adds a file without which nothing can be built, or "".
    """

    found: str
    options: dict[str, Value]
    steps: list[str] = field(default_factory=list)
    build: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    missing_file_step: str = ""

    @property
    def has_replicas(self) -> bool:
        """Whether a program runs. Otherwise, the service is a static site."""
        return "static" not in self.options or not self.options.keys().isdisjoint(("command", "procfile"))


def list_files(directory: Path, patterns: Iterable[str]) -> list[Path]:
    """Return the files that match, in the order of the patterns. Hidden directories are left out."""
    files = [file for pattern in patterns for file in sorted(directory.glob(pattern)) if file.is_file()]
    return [file for file in files if file.parent == directory or not file.parent.name.startswith(".")]


def list_program_files(path: Path) -> list[Path]:
    """Return the source files at or below a path, except hidden ones and installed dependencies."""
    if path.is_file():
        return [path] if path.name.endswith(_PROGRAM_SUFFIXES) else []

    programs = []
    for parent, directories, names in walk_folder(path):
        if not set(names).isdisjoint(EXCLUDED_FOLDER_MARKERS):
            directories.clear()
            continue

        directories[:] = [name for name in directories if name[0] != "." and name not in EXCLUDED_NAMES]
        programs += [parent / name for name in names if name.lower().endswith(_PROGRAM_SUFFIXES)]
    return sorted(file for file in programs if file.is_file() and not file.name.startswith("."))


def read_source(*files: Path) -> str:
    """Return the text of files, for a search. Their encoding does not matter for that."""
    return "\n".join(file.read_text("utf-8-sig", errors="replace") for file in files)
