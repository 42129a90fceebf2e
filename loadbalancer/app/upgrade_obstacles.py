"""Finds out whether whatever has started this process may still return to the earlier release.

Each way to upgrade has a moment from which it no longer does. A hot restart ends with `Committed`, `setup`
deletes its copy of the options, and `up` removes the previous container of a Compose project. Both tools may
be killed, so the load balancer looks at what they leave behind, and waits for no message from them.
`platform.standby.earlier_standbys` covers the upgrade by a standby.
"""

import os

from loadbalancer.api.defaults import PREDECESSOR_VARIABLE
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import connect, engine_call, ignore_not_found
from loadbalancer.platform.control.process_context import BalancerProcessContext

SETUP_BACKUP_SUFFIX = ".before-setup"
"""`install.sh` keeps the previous options under this suffix until its switch has succeeded."""


async def find_process_obstacle(context: BalancerProcessContext) -> str:
    """Return why the upgrade must not be committed yet, or "". May raise `BackendError`."""
    if context.shutdown.requested.is_set():
        return "the load balancer is shutting down"
    if context.is_handing_over or not context.has_served:
        return "the load balancer is starting"

    file = context.configuration.file
    if file is not None and os.path.exists(f"{file}{SETUP_BACKUP_SUFFIX}"):  # noqa: ASYNC240
        return "`setup` has not finished; if it was interrupted, run it again"

    if (container := os.environ.get(PREDECESSOR_VARIABLE)) and await _exists(container):
        return "`up` has not finished; if it was interrupted, run it again"
    return ""


async def _exists(container: str) -> bool:
    async with connect() as docker, engine_call("look for the previous load balancer"):
        with ignore_not_found():
            await engine_api.inspect_container(docker, container)
            return True
    return False
