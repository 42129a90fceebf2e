"""Finds out whether whatever has started this process may still return to the earlier release.

Each way to upgrade has a moment from which it no longer does. A hot restart ends with `Committed`, `setup`
deletes its copy of the options, and `up` removes the previous container of a Compose project. Both tools may
be killed, so the load balancer looks at what they leave behind, and waits for no message from them.
`container_session` adds the check for `up`, and that for an upgrade by a standby.
"""

import os

from loadbalancer.platform.control.process_context import BalancerProcessContext

SETUP_BACKUP_SUFFIX = ".before-setup"
"""`install.sh` keeps the previous options under this suffix until its switch has succeeded."""


async def find_process_obstacle(context: BalancerProcessContext) -> str:
    """Return why the upgrade must not be committed yet, or ""."""
    if context.shutdown.requested.is_set():
        return "the load balancer is shutting down"
    if context.is_handing_over or not context.has_served:
        return "the load balancer is starting"

    file = context.configuration.file
    if file is not None and os.path.exists(f"{file}{SETUP_BACKUP_SUFFIX}"):  # noqa: ASYNC240
        return "`setup` has not finished; if it was interrupted, run it again"
    return ""
