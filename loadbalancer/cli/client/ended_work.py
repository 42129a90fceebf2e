"""Names the workers that a command has killed, and the jobs that it has cancelled."""

import asyncio
from contextlib import suppress

from loadbalancer.api.jobs import EndedWorkList
from loadbalancer.cli.client.connection import AdminConnection
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.output.messages import print_note, print_warning

REQUEST_TIMEOUT_SECONDS = 5.0

STOP_WAIT_SECONDS = 15.0
"""`restart` and a lower count do not wait for the old workers. This wait outlasts the default timeouts."""

POLL_SECONDS = 0.2


async def report_ended_work(connection: AdminConnection, *, may_wait: bool) -> None:
    """Print a warning for all work that the changes on this connection have ended."""
    # The command has its result already, and a server that is gone by now must not change it.
    with suppress(CommandError, TimeoutError):
        for query in connection.ended_work_queries.values():
            ended = await _fetch(connection.for_service(""), query, STOP_WAIT_SECONDS if may_wait else 0.0)

            for work in ended["work"]:
                print_warning(f"{work['service']}: {work['message']}")
            for hostname in ended["stopping"]:
                print_note(f"{hostname} is still stopping, and will be killed if it exceeds stop-timeout")


async def _fetch(connection: AdminConnection, query: dict[str, str], wait_seconds: float) -> EndedWorkList:
    clock = asyncio.get_running_loop().time
    deadline = clock() + wait_seconds

    while True:
        async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
            ended: EndedWorkList = await connection.call("GET", "/lb/ended-work", params=query)
        if not ended["stopping"] or clock() >= deadline:
            return ended
        await asyncio.sleep(POLL_SECONDS)
