"""Names the workers that a command has killed, and the jobs that it has cancelled."""

import asyncio
from contextlib import suppress

from loadbalancer.api.jobs import EndedWorkList
from loadbalancer.cli.client.connection import AdminConnection
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.output.messages import print_warning

TIMEOUT_SECONDS = 5.0


async def report_ended_work(connection: AdminConnection) -> None:
    """Print a warning for all work that the changes on this connection have ended."""
    # The command has its result already, and a server that is gone by now must not change it.
    with suppress(CommandError, TimeoutError):
        async with asyncio.timeout(TIMEOUT_SECONDS):
            for query in connection.ended_work_queries.values():
                ended: EndedWorkList = await connection.for_service("").call(
                    "GET", "/lb/ended-work", params=query
                )
                for work in ended["work"]:
                    print_warning(f"{work['service']}: {work['message']}")
