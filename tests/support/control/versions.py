"""Deploys, rolls back and reads the history on the simulated control plane."""

from typing import Any

from tests.support.control.rig import ControlPlaneRig, service_table

SHOP = service_table("shop")


async def deploy(world: ControlPlaneRig, **request: Any) -> None:
    await world.call("POST", "/shop/deploy", {"bake": 0, **request})
    await world.settle()


async def roll_back(world: ControlPlaneRig, query: str = "") -> None:
    await world.call("DELETE", f"/shop/deploy{query}")
    await world.settle()


async def get_history(world: ControlPlaneRig) -> Any:
    return await world.call("GET", "/shop/versions")


async def get_outcome(world: ControlPlaneRig, id: int) -> str:
    return str((await world.call("GET", f"/shop/deploy?id={id}"))["outcome"])
