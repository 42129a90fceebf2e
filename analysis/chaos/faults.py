"""The chaos faults. Each breaks part of a system under load, and measures failures and recovery time."""

import asyncio
import os
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

from analysis.chaos.faulty_engine_proxy import FaultyEngineProxy
from analysis.chaos.load import SteadyLoad
from analysis.harness.docker_cli import remove_fleet_state
from analysis.harness.load_balancer import LoadBalancer, eventually, request
from loadbalancer.api.log_codes import LogCode

REQUESTS_PER_SECOND = 100.0
"""The default request rate. It keeps requests in flight at all times without overloading two shared cores."""

STEADY_SECONDS = 1.0
"""How long the load runs before the fault and after the recovery."""

_FIRST_MISS_SECONDS = 2.0
"""A replica that hangs has missed a heartbeat after the default interval and timeout."""


@dataclass
class FaultResult:
    """The request outcomes and the recovery time measured for one injected fault.

    Args:
        requests: Request counts by outcome, which is a status code or an exception name.
        failed: Failed request counts by outcome, excluding failures that this fault makes unavoidable.
        recovery: Seconds from the fault until all replicas are back in rotation, or None if all stayed in
            rotation.
    """

    requests: Counter[str]
    failed: Counter[str] = field(default_factory=Counter)
    recovery: float | None = None


@dataclass
class ChaosSystem:
    """A running load balancer, with hooks for breaking its replicas and its Docker Engine.

    Args:
        kill: Kills a replica, given its `/lb/replicas` entry.
        freeze: Suspends a replica as SIGSTOP does, given its `/lb/replicas` entry.
        engine: The proxy in front of the Docker Engine, or None for the process backend.
        fleet: The fleet name of the containers.
        folder: A temporary directory for the fault.
    """

    lb: LoadBalancer
    kill: Callable[[dict[str, Any]], Awaitable[None]]
    freeze: Callable[[dict[str, Any]], Awaitable[None]]
    engine: FaultyEngineProxy | None = None
    fleet: str = ""
    folder: Path = field(default_factory=Path)

    def make_load(self) -> SteadyLoad:
        """Return a load generator that requests `/home` at `REQUESTS_PER_SECOND`."""
        return SteadyLoad(f"http://127.0.0.1:{self.lb.port}/home", REQUESTS_PER_SECOND)

    async def state(self) -> dict[str, dict[str, Any]]:
        """Return the `/lb/replicas` entries, keyed by hostname."""
        return await asyncio.to_thread(self.lb.state)

    async def wait_for(self, code: LogCode, after: int, count: int = 1, **fields: Any) -> float:
        """Wait for `count` log records with this code and fields after log position `after`.

        Return the Unix timestamp of the record that ends the wait.
        """
        record = await asyncio.to_thread(self.lb.wait_for, code, count, after, **fields)
        return datetime.fromisoformat(record["timestamp"]).timestamp()

    async def change_replicas(self, method: str, path: str, **body: Any) -> None:
        """Call `/add` or `/rm`, and assert that it succeeds."""
        reply = await asyncio.to_thread(self.lb.call, method, path, body)
        assert reply.status == 200, reply.body


Fault = Callable[[ChaosSystem], Coroutine[Any, Any, FaultResult]]
"""A function that breaks part of a running system under load and returns the measurements."""


FaultRunner = Callable[[str, str], Coroutine[Any, Any, FaultResult]]
"""A function that starts its own system and injects one fault, given the backend name and replica image."""


def count_failures(outcomes: Counter[str]) -> Counter[str]:
    """Return the request counts of all outcomes other than status 200."""
    return Counter({outcome: count for outcome, count in outcomes.items() if outcome != "200"})


async def run_steady_load() -> None:
    """Sleep for `STEADY_SECONDS`, so that the background load runs without any fault."""
    await asyncio.sleep(STEADY_SECONDS)


async def kill_replica(system: ChaosSystem) -> FaultResult:
    async with system.make_load() as load:
        await run_steady_load()
        victim = (await system.state())["Server-2"]
        mark, started_at = system.lb.mark(), time.time()
        await system.kill(victim)
        up = await system.wait_for(LogCode.REPLICA_UP, mark, replica="Server-2")
        await run_steady_load()
    return FaultResult(load.count_outcomes(), count_failures(load.count_outcomes()), up - started_at)


async def freeze_replica(system: ChaosSystem) -> FaultResult:
    """Suspend a replica so that it never responds. Requests may get 504 until the failure is detected."""
    async with system.make_load() as load:
        await run_steady_load()
        victim = (await system.state())["Server-3"]
        mark, started_at = system.lb.mark(), time.time()
        await system.freeze(victim)
        down = await system.wait_for(LogCode.REPLICA_DOWN, mark, replica="Server-3")
        up = await system.wait_for(LogCode.REPLICA_UP, mark, replica="Server-3")
        await run_steady_load()
    failed = count_failures(load.count_outcomes(since=down))
    failed.update({k: n for k, n in count_failures(load.count_outcomes(until=down)).items() if k != "504"})
    return FaultResult(load.count_outcomes(), failed, up - started_at)


async def hang_replica(system: ChaosSystem) -> FaultResult:
    """Send a request that makes a replica hang without exiting."""
    async with system.make_load() as load:
        await run_steady_load()
        mark, started_at = system.lb.mark(), time.time()
        blocking = asyncio.create_task(
            asyncio.to_thread(request, system.lb.port, "GET", "/block", timeout=100)
        )
        up = await system.wait_for(LogCode.REPLICA_UP, mark)
        await run_steady_load()
    lost = Counter([str((await blocking).status)])
    await system.wait_for(LogCode.REPLICA_HUNG, mark)

    # Any request from before the first missed heartbeat may be the one that blocks, so none is moved.
    early = load.count_outcomes(until=started_at + _FIRST_MISS_SECONDS)
    failed = count_failures(load.count_outcomes()) - Counter({"504": early["504"]})
    return FaultResult(load.count_outcomes() + lost, failed, up - started_at)


async def request_crashing_page(system: ChaosSystem, times: int = 5, pause: float = 4.0) -> FaultResult:
    """Repeatedly ask for a page that ends its replica's process, as a crawler would."""
    pages: Counter[str] = Counter()
    async with system.make_load() as load:
        await run_steady_load()
        mark = system.lb.mark()
        for _ in range(times):
            reply = await asyncio.to_thread(request, system.lb.port, "GET", "/crash")
            pages[str(reply.status)] += 1
            await asyncio.sleep(pause)
    await system.wait_for(LogCode.CRASHING_REQUEST_SUSPECTED, mark)

    # Another request is lost if it accompanies the page to both of its replicas.
    unavoidable = Counter({"502": times})
    return FaultResult(load.count_outcomes() + pages, count_failures(load.count_outcomes()) - unavoidable)


async def remove_busy(system: ChaosSystem) -> FaultResult:
    """Remove a replica that has slow requests in flight."""
    await system.change_replicas("POST", "/add", n=1, hostnames=["busy"])
    slow = f"http://127.0.0.1:{system.lb.port}/slow?seconds=1.5"
    async with system.make_load() as load, SteadyLoad(slow, 20.0) as slow_load:
        await run_steady_load()
        await system.change_replicas("DELETE", "/rm", n=1, hostnames=["busy"])
        await run_steady_load()
    outcomes = load.count_outcomes() + slow_load.count_outcomes()
    return FaultResult(outcomes, count_failures(outcomes))


async def add_and_remove(system: ChaosSystem, times: int = 20) -> FaultResult:
    """Repeatedly add a replica and remove it."""
    async with system.make_load() as load:
        for iteration in range(times):
            await system.change_replicas("POST", "/add", n=1, hostnames=[f"turn-{iteration}"])
            await system.change_replicas("DELETE", "/rm", n=1, hostnames=[f"turn-{iteration}"])
    return FaultResult(load.count_outcomes(), count_failures(load.count_outcomes()))


async def kill_all(system: ChaosSystem) -> FaultResult:
    """Kill all replicas at once."""
    async with system.make_load() as load:
        await run_steady_load()
        victims = await system.state()
        mark, started_at = system.lb.mark(), time.time()
        # Suspend the load balancer so that it sees all exits at once. It retries a request only once after
        # the request's replica has exited.
        system.lb.process.send_signal(signal.SIGSTOP)
        try:
            await asyncio.gather(*map(system.kill, victims.values()))
        finally:
            system.lb.process.send_signal(signal.SIGCONT)
        up = [await system.wait_for(LogCode.REPLICA_UP, mark, replica=name) for name in victims]
        await run_steady_load()
    first, last = min(up) - started_at, max(up) - started_at
    failed = count_failures(load.count_outcomes())
    if first > 2.0:  # The outage exceeded --queue-timeout, so 503 responses are expected.
        del failed["503"]
    return FaultResult(load.count_outcomes(), failed, last)


async def kill_balancer(system: ChaosSystem) -> FaultResult:
    """Kill and restart the load balancer while its containers keep running."""
    async with system.make_load() as load:
        await run_steady_load()
        before = {
            name: (replica["id"], replica["number"]) for name, replica in (await system.state()).items()
        }
        started_at = time.time()
        await asyncio.to_thread(system.lb.kill)
        await asyncio.to_thread(system.lb.start)
        restarted_at = time.time()
        after = {name: (replica["id"], replica["number"]) for name, replica in (await system.state()).items()}
        assert after == before, "the new load balancer adopts the same fleet"
        await run_steady_load()
    # Connections are refused while no process listens, and in-flight requests are lost with the process.
    failed = count_failures(load.count_outcomes(until=started_at - 0.1)) + count_failures(
        load.count_outcomes(since=restarted_at)
    )
    return FaultResult(load.count_outcomes(), failed, restarted_at - started_at)


async def disconnect_engine(system: ChaosSystem, seconds: float = 10.0) -> FaultResult:
    """Make the Docker Engine unreachable for `seconds`, and kill a replica during that time."""
    assert system.engine is not None
    async with system.make_load() as load:
        await run_steady_load()
        victim = (await system.state())["Server-1"]
        mark = system.lb.mark()
        system.engine.cut()
        await system.kill(victim)
        await asyncio.sleep(seconds)
        started_at = time.time()
        system.engine.open = True
        up = await system.wait_for(LogCode.REPLICA_UP, mark, replica="Server-1")
        await run_steady_load()
    return FaultResult(load.count_outcomes(), count_failures(load.count_outcomes()), up - started_at)


def make_engine_restart_fault(command: str) -> Fault:
    """Return a fault that restarts the Docker Engine.

    With `live-restore`, the containers keep running. Without it they stop, and requests queue or get 503,
    which does not count as a failure.

    Args:
        command: A shell command that restarts the engine and waits until it responds.
    """

    async def fault(system: ChaosSystem) -> FaultResult:
        async with system.make_load() as load:
            await run_steady_load()
            restarting = await asyncio.create_subprocess_shell(command)
            await restarting.wait()
            started_at = time.time()

            def all_up() -> bool:
                return [replica["state"] for replica in system.lb.state().values()] == ["up"] * 3

            await asyncio.to_thread(eventually, all_up, "all replicas are up again")
            recovery = time.time() - started_at
            await run_steady_load()
        failed = count_failures(load.count_outcomes())
        del failed["503"]
        return FaultResult(load.count_outcomes(), failed, recovery)

    return fault


async def inject_no_fault(system: ChaosSystem) -> FaultResult:
    """Run the load without a fault, as a baseline."""
    async with system.make_load() as load:
        await asyncio.sleep(5 * STEADY_SECONDS)
    return FaultResult(load.count_outcomes(), count_failures(load.count_outcomes()))


FAULTS: dict[str, Fault] = {
    "none": inject_no_fault,
    "SIGKILL of a replica": kill_replica,
    "SIGSTOP of a replica": freeze_replica,
    "a replica hangs by itself": hang_replica,
    "a page crashes its replica, 5 times": request_crashing_page,
    "/rm of a replica with slow requests in flight": remove_busy,
    "/add and /rm in turn, 20 times": add_and_remove,
    "SIGKILL of all replicas at once": kill_all,
    "SIGKILL and restart of the load balancer": kill_balancer,
    "engine unreachable for 10 s, SIGKILL of a replica meanwhile": disconnect_engine,
}


DOCKER_ONLY = ("SIGKILL and restart of the load balancer", "engine", "docker")
"""Name prefixes of the faults that need the Docker backend. For example, replicas that run as plain processes
would not survive a kill of the load balancer.
"""


async def kill_process(replica: dict[str, Any]) -> None:
    os.kill(int(replica["id"]), signal.SIGKILL)


async def freeze_process(replica: dict[str, Any]) -> None:
    os.kill(int(replica["id"]), signal.SIGSTOP)


async def docker(*args: str) -> None:
    process = await asyncio.create_subprocess_exec(
        "docker", *args, stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE
    )
    _, error = await process.communicate()
    assert process.returncode == 0, error.decode()


async def kill_container(replica: dict[str, Any]) -> None:
    await docker("kill", replica["id"])


async def freeze_container(replica: dict[str, Any]) -> None:
    await docker("pause", replica["id"])


def clean_up_fleet(fleet: str) -> None:
    """Remove a fleet's saved state, and any containers that an unclean shutdown left behind."""
    listing = ["docker", "ps", "--all", "--quiet", "--filter", f"label=loadbalancer.fleet={fleet}"]
    if left := subprocess.run(listing, capture_output=True, text=True, check=True).stdout.split():
        subprocess.run(["docker", "rm", "--force", *left], check=True, capture_output=True)
    remove_fleet_state(fleet)
