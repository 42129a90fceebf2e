"""Finds the secret files that a configuration names."""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from loadbalancer.config.option_traits import NamesSecrets, collect_traits
from loadbalancer.config.option_types import split_lines
from loadbalancer.config.settings import Settings, resolve_field

SECRET_PATH_OPTIONS = frozenset(collect_traits(Settings, NamesSecrets))


def list_secret_paths(table: Mapping[str, Any], base: Path) -> Iterator[Path]:
    """Yield the secret files that a configuration, which may be invalid, names relative to `base`."""
    for key, value in table.items():
        if key in ("service", "process"):
            for inner in list_tables(value):
                yield from list_secret_paths(inner, base)
        elif resolve_field(key) in SECRET_PATH_OPTIONS:
            paths = split_lines(value)
            for path in paths if isinstance(paths, list | tuple) else ():
                if isinstance(path, str) and path and "\0" not in path:
                    yield Path(os.path.abspath(base / os.path.expanduser(path)))


def list_tables(value: object) -> list[dict[str, Any]]:
    """Return the named tables in the value of a key such as `service`, and skip anything else."""
    return [table for table in value.values() if isinstance(table, dict)] if isinstance(value, dict) else []
