"""Freezes and thaws the files of a server whose replicas are processes.

`state.json` maps each path below the server's root to its content. `state/` is `$XDG_STATE_HOME`, and
`server/` is the working directory, with the server's own `lb.toml`.
"""

import hashlib
import json
import os
import sqlite3
import stat
import sys
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.support.frozen.documents import EXAMPLE_VALUES, FROZEN, read_document
from tests.support.frozen.view import TOKEN


def build_environment(root: Path) -> dict[str, str]:
    """Return the variables of a server. Its commands name `python3`, so that they hold no machine's path."""
    return {
        "XDG_STATE_HOME": str(root / "state"),
        "LB_ADMIN_TOKEN": TOKEN,
        "PATH": os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]]),
    }


def list_values(root: Path, port: int) -> dict[str, str]:
    """Return the values of the placeholders. The last good configuration is named after its path's digest."""
    digest = hashlib.sha256(os.fsencode(root / "server/lb.toml")).hexdigest()[:16]
    return {"ROOT": str(root), "PORT": str(port), "CONFIG": digest}


def freeze_files(root: Path, *folders: str) -> dict[str, Any]:
    """Describe everything in some folders of `root`."""
    files: dict[str, Any] = {}
    first_paths: dict[bytes, str] = {}
    for path in sorted(path for folder in folders for path in (root / folder, *(root / folder).rglob("*"))):
        if "__pycache__" in path.parts or not os.path.lexists(path):
            continue

        name, mode = str(path.relative_to(root)), f"{stat.S_IMODE(path.lstat().st_mode):o}"
        if path.is_symlink():
            files[name] = {"link": os.readlink(path)}
        elif path.is_dir():
            files[name] = {"mode": mode}
        elif path.suffix == ".sqlite3":
            files[name] = {"mode": mode, "sql": _dump_database(path)}
        elif path.is_file():
            content = path.read_bytes()
            first = first_paths.setdefault(content, name) if len(content) > 100 else name
            files[name] = {"mode": mode} | (
                _describe_content(content) if first == name else {"same_as": first}
            )
    return files


def _dump_database(path: Path) -> list[str]:
    with closing(sqlite3.connect(path)) as database:
        names = ("auto_vacuum", "user_version")
        pragmas = [f"PRAGMA {name} = {database.execute(f'PRAGMA {name}').fetchone()[0]};" for name in names]
        return [*pragmas, *database.iterdump()]


def _describe_content(content: bytes) -> dict[str, Any]:
    try:
        text = content.decode()
    except UnicodeDecodeError:  # It is a key, or disk space in reserve.
        return {"random_bytes": len(content)}

    try:
        document = json.loads(text)
    except ValueError:
        document = None
    is_document = isinstance(document, dict) and not text.endswith("\n")
    return {"json": document} if is_document else {"text": text}


def thaw_files(files: Mapping[str, Any], root: Path) -> None:
    """Create what `freeze_files` has described."""
    for name, entry in files.items():
        path, source = root / name, files[entry.get("same_as", name)]
        if "link" in entry:
            path.symlink_to(entry["link"])
        elif "json" in source:
            path.write_text(json.dumps(source["json"]), "utf-8")
        elif "text" in source:
            path.write_text(source["text"], "utf-8")
        elif "sql" in source:
            with closing(sqlite3.connect(path)) as database:
                database.executescript("".join(source["sql"]))
        elif "random_bytes" in source:
            path.write_bytes(os.urandom(source["random_bytes"]))
        else:
            path.mkdir(parents=True)

    # A folder may be read-only, so the modes come last.
    for name, entry in reversed(list(files.items())):
        if "mode" in entry:
            (root / name).chmod(int(entry["mode"], 8))


def read_stored_documents(release: str, values: Mapping[str, str] = EXAMPLE_VALUES) -> dict[str, Any]:
    """Return the documents of a release by their names, such as `default._plan`."""
    files = read_document(FROZEN / "process" / release / "state.json", values)
    suffix = f"-127.0.0.1-{values['PORT']}.json"
    return {
        Path(name).name.removesuffix(suffix): entry["json"]
        for name, entry in files.items()
        if name.endswith(suffix)
    }
