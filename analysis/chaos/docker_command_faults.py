"""Faults that imitate an operator who runs `docker` commands on a fleet's containers under load."""

import time

from analysis.chaos.faults import ChaosSystem, Fault, FaultResult, count_failures, docker, run_steady_load
from loadbalancer.api.log_codes import LogCode


async def find_container(system: ChaosSystem, hostname: str) -> str:
    """Return the ID of a replica's container. The container named `hostname` may belong to another fleet."""
    return str((await system.state())[hostname]["id"])


def make_docker_command_fault(*command: str) -> Fault:
    """Return a fault that runs a `docker` command on `Server-2` and expects the replica to be replaced.

    `{fleet}` in an argument expands to the fleet name.
    """

    async def fault(system: ChaosSystem) -> FaultResult:
        async with system.make_load() as load:
            await run_steady_load()
            mark, started_at = system.lb.mark(), time.time()
            arguments = [argument.format(fleet=system.fleet) for argument in command]
            await docker(*arguments, await find_container(system, "Server-2"))
            up = await system.wait_for(LogCode.REPLICA_UP, mark, replica="Server-2")
            await run_steady_load()
        return FaultResult(load.count_outcomes(), count_failures(load.count_outcomes()), up - started_at)

    return fault


async def pause_replica(system: ChaosSystem) -> FaultResult:
    """Pause a replica briefly, as `docker commit` does. Expect no failed request and no replacement."""
    async with system.make_load() as load:
        await run_steady_load()
        mark = system.lb.mark()
        container = await find_container(system, "Server-3")
        await docker("pause", container)
        await system.wait_for(LogCode.REPLICA_LOAD_CHANGED, mark, replica="Server-3")
        await docker("unpause", container)
        await system.wait_for(LogCode.REPLICA_LOAD_CHANGED, mark, 2, replica="Server-3")
        await run_steady_load()
        assert await find_container(system, "Server-3") == container, (
            "a briefly paused replica must not be replaced"
        )
    return FaultResult(load.count_outcomes(), count_failures(load.count_outcomes()))


async def kill_with_silent_events(system: ChaosSystem) -> FaultResult:
    """Kill a replica while the Docker Engine's event stream stays open but delivers no events."""
    assert system.engine is not None
    async with system.make_load() as load:
        await run_steady_load()
        mark, started_at = system.lb.mark(), time.time()
        system.engine.silent = True
        await docker("kill", await find_container(system, "Server-1"))
        up = await system.wait_for(LogCode.REPLICA_UP, mark, replica="Server-1")
        system.engine.silent = False
        await run_steady_load()
    return FaultResult(load.count_outcomes(), count_failures(load.count_outcomes()), up - started_at)


MANUAL_FAULTS: dict[str, Fault] = {
    "docker stop of a replica": make_docker_command_fault("stop", "--time", "10"),
    "docker network disconnect of a replica": make_docker_command_fault(
        "network", "disconnect", "loadbalancer-{fleet}"
    ),
    "docker pause of a replica for a moment": pause_replica,
    "engine's event stream silent, SIGKILL of a replica": kill_with_silent_events,
}
