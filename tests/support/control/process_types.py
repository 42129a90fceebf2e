"""Services with workers on the simulated control plane."""

import json
from collections import Counter
from typing import Any

from tests.support.control.rig import ControlPlaneRig, service_table


def process_table(name: str, **options: Any) -> str:
    values = {"command": f"run {name}", **options}
    lines = "".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items())
    return f"[service.shop.process.{name}]\n{lines}"


SHOP = service_table("shop") + process_table("worker", replicas=2)
JOBS = '[service.shop]\nimage = "shop:1"\n' + process_table("worker")


def running(world: ControlPlaneRig) -> Counter[tuple[str, int]]:
    """Count the running containers by process type and version."""
    return Counter(
        (one.identity.process, one.version.number) for one in world.engines["shop"].running.values()
    )


async def start(world: ControlPlaneRig, text: str) -> None:
    await world.start(text)
    await world.settle()


def watch_overlap(world: ControlPlaneRig, process: str, peaks: list[int]) -> None:
    """Record the number of containers of a process type whenever one is created."""
    engine = world.engines["shop"]
    create = engine.create

    def record(*args: Any, **options: Any) -> Any:
        container = create(*args, **options)
        peaks.append(sum(one.identity.process == process for one in engine.containers.values()))
        return container

    engine.create = record  # type: ignore[method-assign]


def watch_containers(world: ControlPlaneRig) -> list[list[str]]:
    """Return a list that receives the hostnames of all running containers whenever one is created."""
    engine, seen = world.engines["shop"], []
    create = engine.create

    def record(*args: Any, **options: Any) -> Any:
        others = [container.identity.hostname for container in engine.running.values()]
        container = create(*args, **options)
        seen.append([*others, container.identity.hostname])
        return container

    engine.create = record  # type: ignore[method-assign]
    return seen
