"""Finds the project of a directory, and reads its name, its server and its destination's file.

Every command does this, so the module does not import the schema of the options.
"""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from loadbalancer.api.commands import Command
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.address import SERVICES_PREFIX
from loadbalancer.cli.client.containers import COMPOSE_FILES, read_remembered_projects
from loadbalancer.cli.errors import CommandError
from loadbalancer.config.values.route_paths import normalize_table_name
from loadbalancer.config.values.text_file import read_text, read_toml

PROJECT_FILE = "lb.toml"

TOP_LEVEL_KEYS = frozenset(("project", "service", "backend"))

_CODE_KEYS = frozenset(("build", "folder", "image"))

_PROJECT_KEYS = {
    "name": (r"[a-z0-9][a-z0-9_.-]{0,62}", "at most 63 lowercase letters, digits, '-', '_' and '.'"),
    "server": (
        r"(https?|ssh|docker)://[\w\[][!-~]*|unix:/[ -~]+",
        "an address such as ssh://admin@203.0.113.7 or https://lb.example.com",
    ),
}
"""The pattern of each key of `[project]`, and its description for an error."""


@dataclass(frozen=True)
class Project:
    """A project, or one of its destinations.

    Args:
        table: The contents of the file, with those of the destination's file laid over them.
        is_named: Whether the user has chosen the name. Otherwise it comes from the directory.
        production: The contents of the file alone.
        overlay: The contents of the destination's file.
    """

    file: Path
    table: Mapping[str, Any]
    name: str
    is_named: bool = False
    server: str = ""
    destination: str = ""
    production: Mapping[str, Any] = field(default_factory=dict)
    overlay: Mapping[str, Any] = field(default_factory=dict)

    @property
    def has_own_server(self) -> bool:
        """Whether this is a destination whose file names another server than production's."""
        return bool(self.server != self.production.get("project", {}).get("server", ""))

    @property
    def services(self) -> dict[str, Mapping[str, Any]]:
        """The table of each service, by its name on the server."""
        tables = self.table.get("service")
        items = tables.items() if isinstance(tables, dict) else ()
        return {self.qualify(key.replace("_", "-")): table for key, table in items if isinstance(table, dict)}

    def qualify(self, service: str) -> str:
        """Return the name that a service of the file has on the server, where names are unique."""
        return f"{service}-{self.destination}" if self.destination else service

    def resolve_service(self, name: str) -> str:
        """Like `qualify`, but for a name that the user has typed in either form."""
        is_qualified = name.endswith(f"-{self.destination}") and self.qualify(name) not in self.services
        return name if is_qualified else self.qualify(name)


def find_project_directory() -> Path:
    """Return the nearest directory with an `lb.toml` or a Compose file, or else the current one.

    The search ends at the top of a repository. It never enters a directory such as /tmp, in which anybody
    could have put a file.
    """
    if os.environ.get("COMPOSE_FILE") or read_remembered_projects():
        return Path()
    with suppress(OSError):
        for directory in (Path(), *Path.cwd().parents):
            if directory != Path() and os.name == "posix" and directory.stat().st_mode & 0o002:
                break
            if any((directory / name).exists() for name in (PROJECT_FILE, *COMPOSE_FILES)):
                return directory
            if (directory / ".git").exists():
                break
    return Path()


def find_project(destination: str = "") -> Project | None:
    """Return the project of the current directory. A file with the options of `serve` is none."""
    file = find_project_directory() / PROJECT_FILE
    if destination:
        return read_project(file, destination)

    if not (os.path.isfile(file) and os.access(file, os.R_OK)):
        return None

    try:
        table = read_toml(file)
    except ValueError:
        # A typing error must not disable `status` or `rollback`, unless it hides the name or the server.
        with suppress(ValueError):
            if not re.search(r"(?m)^[^\w\n]*project\b", read_text(file)):
                return Project(file, {}, choose_project_name(file))
    else:
        if table.keys().isdisjoint(("project", "service")):
            return None

    return read_project(file)


def read_project(file: Path, destination: str = "", name: str | None = None) -> Project:
    """Read a project's file, or raise `CommandError`. `name` is the value of `--project-name`."""
    table = _read_file(file, f"to write one for the application in this directory, run: {Command('init')}")
    chosen = name or table.get("project", {}).get("name")
    production_name = choose_project_name(file, chosen)
    if not destination:
        return Project(file, table, production_name, bool(chosen), _get_server(table), "", table, {})

    remedy = f"create it with the keys that differ from {file.name}"
    overlay = _read_file(locate_destination(file, destination), remedy)
    merged = merge_tables(table, overlay)

    # A destination may share a server with production, so its project needs another name.
    full_name = overlay.get("project", {}).get("name", production_name)
    if name or full_name == production_name:
        full_name = f"{production_name}.{destination}"
    else:
        chosen = full_name

    return Project(file, merged, full_name, bool(chosen), _get_server(merged), destination, table, overlay)


def _get_server(table: Mapping[str, Any]) -> str:
    return str(table.get("project", {}).get("server", ""))


def locate_destination(file: Path, destination: str) -> Path:
    return file.with_name(f"{file.stem}.{destination}{file.suffix}")


def choose_project_name(file: Path, given: str | None = None) -> str:
    """Return the given name, or else one made from that of the file's directory, as in Compose."""
    directory = Path(os.path.abspath(file)).parent.name
    return given or re.sub(r"[^a-z0-9_.-]+", "-", directory.lower()).strip("_.-")[:63] or "project"


def merge_tables(base: Mapping[str, Any], overlay: Mapping[str, Any], *, key: str = "") -> dict[str, Any]:
    """Merge tables key by key. Any other value of `overlay`, a list too, replaces that of `base`.

    Args:
        key: The dotted key of both tables.
    """
    merged = dict(base)
    if re.fullmatch(r"\.service\.[^.]+", key) and overlay.keys() & _CODE_KEYS:
        for replaced in _CODE_KEYS - overlay.keys():
            merged.pop(replaced, None)
    spellings = {normalize_name(name): name for name in merged}
    for spelling, value in overlay.items():
        name = spellings.get(normalize_name(spelling), spelling)
        if isinstance(value, dict) and isinstance(merged.get(name), dict):
            merged[name] = merge_tables(merged[name], value, key=f"{key}.{name}")
        else:
            merged[name] = value
    return merged


def normalize_name(name: str) -> str:
    """Return one spelling for a key or the name of a table. In a route's path, `_` and `-` differ."""
    if name.startswith("/"):
        return normalize_table_name(name)
    return name.replace("_", "-")


def find_project_key_error(key: str, value: object) -> str:
    """Return what is wrong with a key of `[project]`, or an empty string."""
    if key not in _PROJECT_KEYS:
        return f"unknown key; the keys are {' and '.join(_PROJECT_KEYS)}"
    pattern, description = _PROJECT_KEYS[key]
    if isinstance(value, str) and re.fullmatch(pattern, value, re.ASCII) and SERVICES_PREFIX not in value:
        return ""
    return f"must be {description}"


def _read_file(file: Path, remedy: str) -> dict[str, Any]:
    if not os.path.lexists(file):
        raise CommandError(f"there is no file {file}; {remedy}", code=ErrorCode.INVALID_CONFIG_FILE)
    try:
        table = read_toml(file)
    except ValueError as error:
        raise CommandError(str(error), code=ErrorCode.INVALID_CONFIG_FILE) from None

    project = table.get("project", {})
    if isinstance(project, dict):
        errors = [
            f"{key} in [project] of {file}: {problem}"
            for key, value in project.items()
            if (problem := find_project_key_error(key, value))
        ]
    else:
        errors = [f"project in {file}: must be the table [project], with the keys name and server"]

    if errors:
        raise CommandError("\n".join(errors), code=ErrorCode.INVALID_CONFIG_FILE)
    return table
