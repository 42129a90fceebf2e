"""Random commands and faults on three services converge on the last accepted state."""

import asyncio
import random
import tomllib
from collections import Counter
from dataclasses import dataclass
from typing import Any

import pytest

from tests.support.control.rig import ControlPlaneRig, run_scenario, service_table
from tests.support.fleet.fakes import advance_time

HOSTS = ("a", "b", "c")
"""Every file has a service for each of them. That of `c` scales."""

STEPS = 12


@dataclass
class ExpectedService:
    """What a user knows of one service."""

    image: str
    n: int
    options: dict[str, Any]


class CommandSequence:
    """Gives commands without waiting for deployments, while clients ask all hosts."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.services = {
            name: ExpectedService(f"{name}:1", 2, {"host": [name], "replicas": 2}) for name in HOSTS
        }
        self.services["c"].options |= {"target_concurrency": 2, "min_replicas": 2, "max_replicas": 6}
        self.services["c"].options |= {"scale_window": 4, "panic_window": 1}
        self.serial = 1
        self.responses: Counter[str | int] = Counter()
        self.requests: list[asyncio.Task[None]] = []
        self.is_listening = True

    @property
    def present(self) -> dict[str, ExpectedService]:
        return {name: service for name, service in self.services.items() if service.options["host"]}

    @property
    def file(self) -> str:
        return "".join(service_table(name, **service.options) for name, service in self.present.items())

    async def run(self, world: ControlPlaneRig) -> None:
        self.world = world
        await world.start(self.file)
        clients = asyncio.create_task(self.clients())
        steps = (
            self.apply,
            self.apply,
            self.deploy,
            self.resize,
            self.roll_back,
            self.burst,
            self.kill_replica,
            self.kill,
        )
        for _ in range(STEPS):
            await self.rng.choice(steps)(self.rng.choice([*self.present]))
            await advance_time(self.rng.choice((0, 0.1, 1, 4)))
        await world.settle()
        await advance_time(20)
        clients.cancel()
        assert world.running_images() == {
            name: [service.image] * service.n for name, service in self.present.items()
        }
        for name, service in self.present.items():
            assert {await world.request(host) for host in service.options["host"]} == {name}
        assert await world.get_config_errors() == ""
        assert {*self.responses} <= {*HOSTS}, "no request has failed"
        assert self.responses.total() > 50

    def request(self, host: str, seconds: float) -> None:
        async def ask() -> None:  # One that ends with its load balancer is cancelled.
            if self.is_listening:
                self.responses.update([await self.world.request(host, seconds=seconds)])

        self.requests.append(asyncio.create_task(ask()))

    async def clients(self) -> None:
        while True:
            self.request(self.rng.choice(HOSTS), 0.2)
            await advance_time(0.3)

    def next_image(self, name: str) -> str:
        self.serial += 1
        return f"{name}:{self.serial}"

    async def apply(self, name: str) -> None:
        rng, one = self.rng, self.services[name]
        match rng.randrange(4):
            case 0:
                one.image = one.options["image"] = self.next_image(name)
            case 1 if name != "c":
                one.n = one.options["replicas"] = one.options["replicas"] % 3 + 2
            case 2:  # A host moves. So its service may leave, and its heir may come back.
                successor = self.services[rng.choice(HOSTS)]
                successor.n = successor.n if successor.options["host"] else successor.options["replicas"]
                successor.options["host"].append(one.options["host"].pop())
            case _:
                one.options |= {"drain_timeout": rng.randint(8, 20), "policy": "round-robin"}
        if rng.random() < 0.7:
            assert (await self.world.apply(self.file))["failures"] == []
            return
        self.world.send("PUT", "/lb/services", tomllib.loads(self.file), [])
        await advance_time(rng.uniform(0.1, 0.6))
        await self.kill(name)
        await self.world.settle()

    async def deploy(self, name: str) -> None:
        one = self.services[name]
        image = self.next_image(self.rng.choice((name, name, "bad")))
        status, _ = await self.world.admin_request(
            "POST", f"/lb/services/{name}/deploy", {"image": image, "bake": 2}
        )
        assert status in (202, 409)
        if image.startswith("bad"):
            await self.world.settle()
        elif status == 202:
            one.image = image

    async def roll_back(self, name: str) -> None:
        # `test_change_model` covers a rollback that aborts a change of the file, or that moves a host.
        service = self.world.controllers[name].service
        running = service.desired.in_progress
        if running is not None and running.is_config:
            await self.world.settle()
        desired = service.desired
        if desired.in_progress is None and "host" in desired.diff_settings(
            desired.current, desired.rollback_target
        ):
            return

        status, state = await self.world.admin_request("DELETE", f"/lb/services/{name}/deploy")
        assert status in (202, 400)
        if status == 202:
            self.services[name].image = state["from" if "back" in state["state"] else "to"]["image"]

    async def resize(self, name: str) -> None:
        one = self.services[name]
        if name != "c":
            # A configured count applies only when its whole change has succeeded.
            if self.world.controllers[name].status.stage == "running":
                await self.world.settle()
            method, path, more = ("DELETE", "rm", -1) if one.n > 2 else ("POST", "add", 1)
            one.n += more
            assert (await self.world.call(method, f"/{name}/{path}", {"n": 1}))["N"] == one.n

    async def burst(self, name: str) -> None:
        for host in self.services["c"].options["host"][:1] * 9:
            self.request(host, 3)

    async def kill_replica(self, name: str) -> None:
        """Kill a replica. One of a version that is being deployed would undo that, rightly."""
        state, engine = await self.world.call("GET", f"/{name}/deploy"), self.world.engines[name]
        tried = state["to"]["version"] if state["state"] in ("replacing", "baking") else 0
        if able := [container for container in engine.running.values() if container.version.number != tried]:
            engine.terminate(self.rng.choice(able), "killed by SIGKILL")
            await advance_time(3)

    async def kill(self, name: str) -> None:
        self.is_listening = False
        await self.world.restart(self.rng.choice(("kill", "takeover")))
        self.is_listening = True


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [seed if seed < 3 else pytest.param(seed, marks=pytest.mark.long) for seed in range(200)]
)
def test_converges_deterministically_on_last_accepted_state(seed: int) -> None:
    first, second = ([*map(str, run_scenario(CommandSequence(seed).run, seed))] for _ in range(2))
    assert first == second
