"""Injects deployments into a scenario. Other faults continue while a deployment is in progress."""

import asyncio
import time
from itertools import count
from typing import Any, Literal

from analysis.experiment_system import ExperimentError, ExperimentSystem

DeploymentKind = Literal["deploy", "rollback", "bad-deploy"]
"""What to deploy: a working version, one that is rolled back midway, or one that exits immediately."""

KINDS: tuple[DeploymentKind, ...] = ("deploy", "rollback", "bad-deploy")

DEPLOYMENT_TIMEOUT_SECONDS = 90.0
"""How long to wait for a deployment to finish, and for all replicas to be up with the same version."""

POLL_SECONDS = 0.05

ACTIVE_STATES = ("replacing", "baking", "rolling-back")

UNFINISHED = "no end"
"""The outcome that is logged for a deployment that timed out."""

EXPECTED_STATES = {"deploy": "done", "rollback": "rolled-back", "bad-deploy": "rolled-back"}
"""The final state of each kind of deployment if no other fault interferes."""


class DeploymentInjector:
    """Starts deployments one at a time, and monitors each in the background.

    Args:
        fault_log: Receives the start time and the outcome of each deployment once it has finished.
        started_at: The start of the scenario, by `time.monotonic`.
    """

    def __init__(
        self, system: ExperimentSystem, fault_log: list[tuple[float, str]], started_at: float
    ) -> None:
        self._system = system
        self._fault_log = fault_log
        self._started_at = started_at
        self._versions = count(2)
        self._current: asyncio.Task[None] | None = None

    @property
    def is_in_progress(self) -> bool:
        return self._current is not None and not self._current.done()

    async def start(self, kind: DeploymentKind) -> None:
        """Wait for the previous deployment to finish, then start a new one.

        Raises:
            ExperimentError: The load balancer rejected this deployment or a request about the previous one.
        """
        await self.wait_finished()
        at = round(time.monotonic() - self._started_at, 2)
        body: dict[str, Any] = {"batch": 2, "bake": 1}
        if kind == "bad-deploy":
            body["command"] = "false"
        else:
            body["env"] = {"RELEASE": str(next(self._versions))}
        await self._call("POST", body)
        self._current = asyncio.create_task(self._follow(kind, at))

    async def wait_finished(self) -> None:
        """Wait for the current deployment, if there is one.

        Raises:
            ExperimentError: The load balancer rejected a request about the deployment.
        """
        if self._current is not None:
            current, self._current = self._current, None
            await current

    async def _follow(self, kind: DeploymentKind, at: float) -> None:
        deadline = time.monotonic() + DEPLOYMENT_TIMEOUT_SECONDS
        rollback_handled = kind != "rollback"
        text = f"{kind}: {UNFINISHED}"
        while time.monotonic() < deadline:
            state = await self._call("GET")
            if not rollback_handled and (state["replaced"] or state["state"] not in ACTIVE_STATES):
                rollback_handled = True
                await self._call("DELETE")
                continue
            if state["state"] not in ACTIVE_STATES:
                text = f"{kind}: {state['state']}"
                if state["state"] != EXPECTED_STATES[kind]:
                    text += f" ({state['reason']})"
                break
            await asyncio.sleep(POLL_SECONDS)
        self._fault_log.append((at, text))

    async def _call(self, method: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        async with self._system.request(method, "/lb/deploy", json=body) as response:
            if response.status not in (200, 202):
                raise ExperimentError(
                    f"{method} /lb/deploy returned {response.status}: {await response.text()}"
                )
            message: dict[str, Any] = (await response.json())["message"]
            return message


async def count_other_versions(system: ExperimentSystem) -> int:
    """Wait until all replicas are up and run the same version, and return 0.

    After a timeout, return the number of replicas that are not up or do not run the most common version.
    """
    deadline = time.monotonic() + DEPLOYMENT_TIMEOUT_SECONDS
    while True:
        replicas = await system.replicas()
        versions = [replica["version"] for replica in replicas if replica["state"] == "up"]
        others = len(replicas) - max((versions.count(version) for version in versions), default=0)
        if not others or time.monotonic() > deadline:
            return others
        await asyncio.sleep(POLL_SECONDS)
