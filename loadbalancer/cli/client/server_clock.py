"""Orders an event on the server and one on this machine, although their clocks may disagree by hours.

Each clock is compared only with itself, which gives the age of each event. The server's present time comes
from the `Date` header.
"""

from email.utils import parsedate_to_datetime

from loadbalancer.cli.client import waiting
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.client.connection import AdminConnection
from loadbalancer.util import clock_and_random

DATE_RESOLUTION_SECONDS = 1.0

POLL_SECONDS = 0.02


def is_earlier_on_server(client: AdminClient, server_time: float, local_time: float) -> bool:
    """Return whether `server_time` came before `local_time`, or so close to it that nobody can tell.

    Args:
        server_time: A Unix timestamp from the server's clock.
        local_time: A Unix timestamp from this machine's clock.
    """
    # `Date` is rounded down to a second, so a response gives only a range for the age of the server's event.
    # If the two events are closer than that, the responses around the next full second decide.
    for _ in waiting.poll(DATE_RESOLUTION_SECONDS, POLL_SECONDS):
        local_age_before = clock_and_random.wall_time() - local_time
        date = fetch_date(client)
        local_age_after = clock_and_random.wall_time() - local_time
        if date is None:
            break

        least_server_age = date - server_time
        if least_server_age > local_age_after:
            return True
        if least_server_age + DATE_RESOLUTION_SECONDS < local_age_before:
            return False

    return True


def fetch_date(client: AdminClient) -> float | None:
    """Return the `Date` of a response as a Unix timestamp, or None if a proxy has removed or damaged it."""

    async def request(connection: AdminConnection) -> str:
        async with connection.request("GET", "/lb/services") as response:
            await response.read()
            return response.headers.get("Date", "")

    header = client.for_service("").use_connection(request)
    try:
        return parsedate_to_datetime(header).timestamp()
    except ValueError:
        return None
