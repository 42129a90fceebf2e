"""Measures the downtime of `docker restart` on a containerized load balancer whose replicas keep running.

No process listens on the port during a container restart, whatever the container runs. A minimal server is
therefore restarted too, as a baseline for how many requests Docker itself loses.
"""

import asyncio
import uuid
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from urllib.request import urlopen

from analysis.chaos.faults import (
    REQUESTS_PER_SECOND,
    FaultResult,
    FaultRunner,
    clean_up_fleet,
    docker,
    run_steady_load,
)
from analysis.chaos.faulty_engine_proxy import SOCKET
from analysis.chaos.load import SteadyLoad
from analysis.harness.load_balancer import eventually, free_port

LOAD_SECONDS = 5.0
"""How long the load continues once the restarted server responds."""

LOAD_BALANCER = (
    *("--volume", f"{SOCKET}:/var/run/docker.sock", "--read-only", "--tmpfs", "/tmp"),
    *("--env", "LB_WORKERS=2", "--env", "LB_ON_EXIT=keep", "loadbalancer:latest"),
)

MINIMAL_REPLICA = Path(__file__).with_name("minimal_replica.py").read_text(encoding="utf-8")


async def restart_container(container: Sequence[str], *_: str) -> FaultResult:
    """Run a container, restart it under load, and measure the downtime.

    `container` holds the arguments for `docker run`.
    """
    port, name = free_port(), f"chaos-{uuid.uuid4().hex[:8]}"
    container_options = (f"--name={name}", f"--publish=127.0.0.1:{port}:5000", f"--env=LB_FLEET={name}")
    await docker("run", "--detach", *container_options, *container)
    try:
        url = f"http://127.0.0.1:{port}/home"
        await asyncio.to_thread(eventually, partial(_is_responding, url), "the server responds")
        async with SteadyLoad(url, REQUESTS_PER_SECOND) as load:
            await run_steady_load()
            await docker("restart", "--time", "60", name)
            await asyncio.to_thread(eventually, partial(_is_responding, url), "the server responds again")
            await asyncio.sleep(LOAD_SECONDS)
    finally:
        await docker("rm", "--force", name)
        await asyncio.to_thread(clean_up_fleet, name)
    lost = [request for request in load.requests if request.outcome != "200"]
    downtime = max(request.sent for request in lost) - min(request.sent for request in lost) if lost else 0.0
    hanging = Counter(request.outcome for request in lost if request.outcome == "TimeoutError")
    return FaultResult(load.count_outcomes(), hanging, downtime)


def _is_responding(url: str) -> bool:
    try:
        with urlopen(url, timeout=5):
            return True
    except OSError:
        return False


RESTARTS: dict[str, FaultRunner] = {
    "docker restart of the load balancer, two proxy processes": partial(restart_container, LOAD_BALANCER),
    "docker restart of a minimal server, for comparison": partial(
        restart_container, ("python:3.15-slim", "python", "-S", "-c", MINIMAL_REPLICA)
    ),
}
