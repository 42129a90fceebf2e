"""Remembers on this machine that an `up` has replaced services that Compose runs, for `rollback`.

No load balancer knows about such a change, so `rollback` would undo the deployment before it.
"""

import json
import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from loadbalancer.cli.address import CONTAINER_SCHEME
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.client.server_clock import is_earlier_on_server
from loadbalancer.cli.commands.failed_commands import get_record_folder, hash_name
from loadbalancer.cli.project.lookup import find_project_directory
from loadbalancer.util.private_files import write_atomically


def remember_compose_change(started_at: float, services: Collection[str]) -> None:
    """Record that the `up` that began at this Unix time has replaced services that Compose runs."""
    change = {"started_at": started_at, "services": list(services)}
    with suppress(OSError):
        write_atomically(_locate_record(), json.dumps(change).encode())


def list_compose_changes_since(client: AdminClient, changed_at: float) -> list[str]:
    """Return the Compose services that an `up` has replaced, if it began after the server's last change."""
    if not client.address.startswith(CONTAINER_SCHEME):
        return []

    try:
        change = json.loads(_locate_record().read_bytes())
        started_at, services = float(change["started_at"]), list(change["services"])
    except (OSError, ValueError, LookupError, TypeError):
        return []
    return services if is_earlier_on_server(client, changed_at, started_at) else []


def _locate_record() -> Path:
    return get_record_folder() / f"{hash_name(os.path.abspath(find_project_directory()))}.compose"
