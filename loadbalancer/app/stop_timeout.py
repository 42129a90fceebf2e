"""Keeps systemd from killing a load balancer whose services are still within their stop timeouts.

Projects arrive after the unit has been written, so no fixed timeout in the unit would fit them.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace

from loadbalancer.config.dependencies import compute_stop_order
from loadbalancer.config.services import Configuration
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.util import systemd
from loadbalancer.util.tasks import run_supervised

STOP_MARGIN_SECONDS = 900
"""A shutdown that exceeds the timeouts of all its steps by this much counts as stuck. The margin is generous,
because the Docker Engine may be slow, and a replica of an earlier version may have a longer timeout.
"""


@asynccontextmanager
async def protect_shutdown(context: BalancerProcessContext) -> AsyncIterator[None]:
    """Extend systemd's stop timeout from the start of a shutdown until the end of a `with` block."""

    async def extend() -> None:
        await context.shutdown.requested.wait()
        services = tuple(registered.service for registered in context.registry.services.values())
        seconds = compute_stop_seconds(replace(context.configuration, services=services))
        await systemd.extend_stop_timeout(seconds + STOP_MARGIN_SECONDS)

    async with run_supervised(extend, "stop timeout") if systemd.is_in_unit() else nullcontext():
        yield


def compute_stop_seconds(configuration: Configuration) -> float:
    """Return how long a graceful shutdown can take, which is the sum of its consecutive steps."""
    if not configuration.services:
        return configuration.settings.drain_timeout

    background = {}
    web_replicas = {}
    for service in configuration.services:
        settings = service.settings
        workers = [process.stop_timeout or 0 for process in settings.process.values()]
        background[service.name] = max([settings.effective_stop_timeout, *workers])
        web_replicas[service.name] = settings.drain_timeout + settings.effective_stop_timeout

    first, *later = compute_stop_order({**dict.fromkeys(background, ()), **configuration.dependencies})
    seconds = max(background[name] for name in first)
    seconds += configuration.settings.drain_timeout
    seconds += max(web_replicas[name] for name in first)

    for group in later:  # A service that others depend on stops all its replicas in one step.
        seconds += max(max(background[name], web_replicas[name]) for name in group)
    return seconds
