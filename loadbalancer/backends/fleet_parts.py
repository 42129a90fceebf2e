"""What `loadbalancer destroy` removes. Each backend's `removal` module lists the parts of a fleet."""

import asyncio
import fcntl
import os
import re
import shutil
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config import token_files
from loadbalancer.errors import BackendError
from loadbalancer.util import private_files


@dataclass(frozen=True, slots=True)
class FleetPart:
    """Something that belongs to a fleet.

    Args:
        remove: Removes it, or raises `BackendError`.
    """

    description: str
    remove: Callable[[], Awaitable[object]]


def belongs_to(name: str, fleet: str) -> bool:
    """Return whether `name` is the fleet name of `fleet` or of one of its services."""
    return name == fleet or name.startswith(f"{fleet}.")


def make_running_error(fleet: str, holder: str) -> BackendError:
    return BackendError(
        f"a load balancer runs the fleet '{fleet}' ({holder}); stop it first", code=ErrorCode.FLEET_IN_USE
    )


def make_file_part(path: Path) -> FleetPart:
    """Return the part for a file or a directory."""

    def remove() -> None:
        try:
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)
        except OSError as error:
            raise BackendError(
                f"cannot remove {path}: {private_files.explain_file_error(path, error)}",
                code=ErrorCode.STORAGE_ERROR,
            ) from None

    return FleetPart(str(path), lambda: asyncio.to_thread(remove))


def list_static_caches(state_folder: Path, fleet: str, port: int | None) -> Iterator[FleetPart]:
    """Yield the fleet's caches of static files that no load balancer uses, for one port or for all."""
    pattern = re.compile(rf"{re.escape(fleet)}-{port or '[0-9]+'}(\.[0-9]+)?")
    for path in sorted((state_folder / "static").glob("*")):
        if pattern.fullmatch(path.name) and not is_locked(path):
            yield make_file_part(path)


def list_generated_token(state_folder: Path, fleet: str) -> Iterator[FleetPart]:
    """Yield the folder of the fleet's generated admin token, unless a load balancer still offers that."""
    file = token_files.get_token_file(state_folder, fleet)
    if file.parent.exists() and not token_files.is_offered(file):
        yield make_file_part(file.parent)


def is_locked(path: Path) -> bool:
    """Return whether a process holds a lock on a file or directory. May raise `OSError`."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False
