"""Fetches the Prometheus metrics of the load balancer that a benchmark sends its requests to."""

import asyncio
from http import HTTPStatus

import aiohttp
from yarl import URL

from loadbalancer.cli.client.token_connector import TokenConnector

TIMEOUT_SECONDS = 30.0
"""A load balancer may still be busy after a run, and without its metrics the run may have no counts."""


class MetricsError(Exception):
    """The metrics cannot be read. The message gives the reason as a clause."""


async def fetch_metrics(url: str, token: str = "") -> str:
    """Return the metrics of the load balancer that serves `url`, or raise `MetricsError`.

    Args:
        token: The admin token, unless the load balancer has generated it for this user.
    """
    origin = URL(url).origin()
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    try:
        async with (
            asyncio.timeout(TIMEOUT_SECONDS),
            aiohttp.ClientSession(
                connector=TokenConnector(), headers=headers, timeout=aiohttp.ClientTimeout(total=None)
            ) as session,
            session.get(origin.with_path("/lb/metrics"), ssl=False, allow_redirects=False) as response,
        ):
            text = await response.text(errors="replace")
    except (OSError, ValueError, aiohttp.ClientError) as error:
        raise MetricsError(f"the request for /lb/metrics failed ({type(error).__name__})") from None

    if response.status == HTTPStatus.UNAUTHORIZED:
        raise MetricsError(
            f"/lb/metrics needs the admin token; set LB_ADMIN_TOKEN and LB_URL={origin}, or start the load "
            "balancer with LB_ADMIN_GUESTS=true"
        )
    if response.status != HTTPStatus.OK:
        raise MetricsError(f"this address does not serve /lb/metrics (status {response.status})")
    return text
