"""Shared code for the replicated services' scenarios: runs a fleet and compares its replicas at the end."""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from typing import Any

import aiohttp

from analysis.experiment_system import ExperimentError, ExperimentSystem, create_client_session, run_system
from analysis.scenarios import ScenarioOptions, workload
from analysis.scenarios.sessions import ClientObservations
from analysis.scenarios.workload import OTHER_VERSIONS, UNFINISHED_DEPLOYMENTS

CONVERGENCE_TIMEOUT_SECONDS = 60.0
"""How long the replicas may take to converge after the last write. A replica may still be starting."""

OPTIONS = ("--members-path", "/cluster/members", "--private", "/cluster", "--retry-on", "idempotency-key")
"""The options that make the load balancer send the member list to the replicas."""
TOKEN_PREFIX = "FLEET_TOKEN="  # noqa: S105

ClientWorkload = Callable[[str, aiohttp.ClientSession, float], Awaitable[None]]
"""A function that runs all clients, given the base URL, the HTTP session and a `time.monotonic` deadline."""


class ReplicaMonitor:
    """Polls `GET /cluster/state` on each replica, and records the peak sizes of their logs and ID tables."""

    def __init__(self) -> None:
        self._token: str | None = None
        self.peaks = {"log": 0, "ids": 0}
        """The largest update log and the largest deduplication table that any replica has reported."""

    async def run(self, system: ExperimentSystem) -> None:
        """Poll the replicas once per second until cancelled."""
        while True:
            with suppress(aiohttp.ClientError, TimeoutError, OSError, ExperimentError):
                for state in await self.fetch_states(system):
                    self.peaks = {name: max(peak, state.get(name, 0)) for name, peak in self.peaks.items()}
            await asyncio.sleep(1.0)

    async def fetch_states(self, system: ExperimentSystem) -> list[dict[str, Any]]:
        """Return the `/cluster/state` report and the `address` of each replica that is up and responds."""
        states = []
        for row in await system.healthy_replicas():
            if self._token is None:  # The load balancer passes the token in the replicas' environment.
                lines = await system.environment(row)
                self._token = next(line for line in lines if line.startswith(TOKEN_PREFIX)).removeprefix(
                    TOKEN_PREFIX
                )
            url = f"http://{row['address']}/cluster/state"
            headers = {"Authorization": f"Bearer {self._token}"}
            with suppress(aiohttp.ClientError, TimeoutError, OSError):
                async with asyncio.timeout(2), system.session.get(url, headers=headers) as response:
                    if response.status == 200:
                        states.append((await response.json())["message"] | {"address": row["address"]})
        return states


async def run_replicated_workload(
    service: str, options: ScenarioOptions, observations: ClientObservations, clients: ClientWorkload
) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Run a service's clients under faults, and wait until the replicas have converged.

    Returns:
        The run's statistics and each replica's final state. With an external load balancer, the states are
        sampled responses for `likes`, and empty for other services.
    """
    monitor = ReplicaMonitor()
    async with AsyncExitStack() as stack:
        http = await stack.enter_async_context(create_client_session())
        system: ExperimentSystem | None = None
        if options.url is None:
            environment = {"SERVICE": service}
            serve_options = (*OPTIONS, *options.options)
            if options.backend == "docker":
                environment = {"LB_COMMAND": f"python -m server {service}"}
                serve_options = ("--start-timeout", "120", *serve_options)
            system = await stack.enter_async_context(
                run_system(options.backend, 0, serve_options, environment)
            )
            stack.callback(asyncio.create_task(monitor.run(system)).cancel)
            # Use unique names, because container names must be unique on an engine.
            names = [f"{service}-{system.port}-{number}" for number in range(1, options.replicas + 1)]
            await _add_replicas(system, names)
        base = (options.url or (system.url("") if system else "")).rstrip("/")
        stats = {
            "service": service,
            **await workload.run_workload(
                options, observations, lambda until: clients(base, http, until), system, one_at_a_time=True
            ),
        }
        states, convergence_seconds = (
            await _wait_for_convergence(system, monitor) if system is not None else ([], None)
        )
        stats |= {
            "seconds until quiet": convergence_seconds,
            "longest log": monitor.peaks["log"],
            "most ids": monitor.peaks["ids"],
        }
        if system is None and service == "likes":
            states = await _sample_responses(http, base)
        return stats, await _add_client_values(http, service, states)


async def _add_replicas(system: ExperimentSystem, names: list[str]) -> None:
    """Add the replicas one at a time, because containers start slowly on a busy machine."""
    for name in names:
        await system.change_replicas("POST", "/add", {"n": 1, "hostnames": [name]})


async def _wait_for_convergence(
    system: ExperimentSystem, monitor: ReplicaMonitor
) -> tuple[list[dict[str, Any]], float | None]:
    """Wait until all replicas report the same hash of their state and an empty update log.

    Return their reports and the seconds waited. After a timeout, None takes the place of the seconds.
    """
    started_at = time.monotonic()
    while True:
        states = await monitor.fetch_states(system)
        up = await system.healthy_replicas()
        digests = {state["digest"] for state in states}
        if states and len(states) == len(up) and len(digests) == 1 and not any(s["log"] for s in states):
            return states, round(time.monotonic() - started_at, 2)
        if time.monotonic() - started_at > CONVERGENCE_TIMEOUT_SECONDS:
            return states, None
        await asyncio.sleep(0.2)


async def _sample_responses(http: aiohttp.ClientSession, base: str) -> list[dict[str, Any]]:
    """Request `/likes` ten times through an external load balancer, to sample its replicas' states.

    Return one dictionary per response, with the `id`, `address` and `digest` keys of a replica's state.
    """
    await asyncio.sleep(2.0)  # Gossip settles after two comparison rounds.
    states = []
    for number in range(10):
        async with http.get(f"{base}/likes") as response:
            name = response.headers.get("X-Served-By", "a replica")
            digest = json.dumps((await response.json())["message"]["topics"])
        states.append(
            {"id": f"{name}, response {number}", "address": base.partition("://")[2], "digest": digest}
        )
    return states


async def _add_client_values(
    http: aiohttp.ClientSession, service: str, states: list[dict[str, Any]]
) -> list[dict[str, Any]]:
    """For `likes`, add each replica's like counts by topic to its entry in `states`, as `counts`."""
    for state in states:
        if service == "likes":
            async with http.get(f"http://{state['address']}/likes") as response:
                shown = (await response.json())["message"]["topics"]
                state["counts"] = {row["topic"]: row["likes"] for row in shown}
    return states


def has_violations(stats: dict[str, Any]) -> bool:
    """Return whether the replicas diverged, a guarantee was violated, or a deployment did not finish."""
    unfinished = stats[UNFINISHED_DEPLOYMENTS] or stats[OTHER_VERSIONS]
    return bool(stats["violations"] or unfinished) or stats["replicas that differ"] > 0
