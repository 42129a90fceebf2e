"""Keeps `apply` from publishing a directory of the server in place of the client's.

The server resolves a relative `folder` or `static` in its own working directory. A client that is somewhere
else means its own files, which only `up` and `deploy` upload.
"""

import hashlib
import os
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any


def identify_directory(directory: Path) -> str:
    """Return a value that two processes share if they mean the same directory of the same machine."""
    location = f"{socket.gethostname()}:{os.path.realpath(directory)}"
    return hashlib.sha256(os.fsencode(location)).hexdigest()[:16]


def names_directory(table: Mapping[str, Any]) -> bool:
    """Return whether a configuration file, which may be invalid, sets `folder` or `static`."""
    services = table.get("service")
    tables = [table, *(services.values() if isinstance(services, dict) else ())]
    return any(isinstance(keys, dict) and ("folder" in keys or "static" in keys) for keys in tables)


def is_in_working_directory(path: str) -> bool:
    """Return whether `path` is relative, and names a directory from this process's working directory."""
    return not os.path.isabs(os.path.expanduser(path)) and os.path.isdir(path)
