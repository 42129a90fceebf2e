"""Runs and reads the `HEALTHCHECK` of a task, through the engine of its node.

Swarm keeps a task in the state `starting` until its check has passed, and stops it when the check has used up
its retries. The managers can neither run the check nor show its results. They do not even tell that it has
failed, if the program exits with 0 on the stop signal.
"""

from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import CALL_TIMEOUT_SECONDS, engine_call
from loadbalancer.backends.docker.containers.healthcheck import UNHEALTHY, parse_health
from loadbalancer.backends.docker.containers.template_readiness import get_start_period, run_healthcheck
from loadbalancer.backends.docker.engine_types import ContainerConfig, ContainerDetails
from loadbalancer.backends.swarm.peer_engines import NodeEngines, explain_unreachable
from loadbalancer.backends.swarm.poller import SwarmPoller
from loadbalancer.config.container_template import build_healthcheck_command
from loadbalancer.errors import BackendError, EngineUnavailableError
from loadbalancer.fleet.model.backend import BackendWarning
from loadbalancer.fleet.model.inspector import Healthcheck
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules import exit_reasons
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.util.waiting import wait_for_first

POLL_WAIT_SECONDS = 3.0
"""How long to wait for the managers' current view of a task."""

EXIT_INSPECT_SECONDS = 2.0
"""Timeout for inspecting an exited container. It is short because its replacement waits for the result."""


class TaskHealthchecks:
    """The health checks of one backend's tasks."""

    def __init__(self, engines: NodeEngines, poller: SwarmPoller) -> None:
        self._engines = engines
        self._poller = poller
        self._unchecked: WeakKeyDictionary[Instance, tuple[str, str]] = WeakKeyDictionary()
        """The task ID of each instance whose check could not be run, and the reason."""

    async def find(self, instance: Instance, task_id: str, node_id: str) -> Healthcheck | None:
        """Implements `InstanceInspector.find_fatal_healthcheck`."""
        if self._get_state(task_id) == "running":  # It has passed its check, or has none.
            return None

        try:
            config = (await self._inspect(instance, node_id, CALL_TIMEOUT_SECONDS))["Config"]
        except BackendError as error:
            # A task without a check is `starting` for a moment too, which must cause no warning.
            await wait_for_first(work=self._poller.poll_until(bool), timeout=POLL_WAIT_SECONDS)
            self._unchecked[instance] = task_id, str(error)
            return None

        if not build_healthcheck_command(config):
            return None
        return Healthcheck(partial(self._run, instance, task_id, node_id, config), get_start_period(config))

    def list_warnings(self) -> list[BackendWarning]:
        """Return a warning for each instance whose check neither a deployment nor Swarm has seen pass."""
        return [
            BackendWarning(
                "a HEALTHCHECK was not checked",
                f"the HEALTHCHECK of {instance.identity.hostname} was not checked on the node "
                f"{instance.node}: {reason}",
                "Swarm runs the check at its interval, and stops the replica if it keeps failing; this "
                "warning ends when it has passed",
            )
            for instance, (task_id, reason) in self._unchecked.items()
            if instance.has_served and self._get_state(task_id) == "starting"
        ]

    async def explain_exit(self, instance: Instance, task: dict[str, Any], reported: str) -> Reason:
        """Return why a task's container has exited, given the reason that the managers have reported."""
        reason = Reason.from_source(reported)
        try:
            health = parse_health(await self._inspect(instance, task["NodeID"], EXIT_INSPECT_SECONDS))
        except BackendError:
            if reason.exit_status != 0 or instance.identity.is_worker:
                return reason
            return reason.wrap(
                suffix=f"; Swarm may have stopped it for failing a HEALTHCHECK, which `docker inspect "
                f"{instance.id[:12]}` shows on the node {instance.node}"
            )

        if health.status != UNHEALTHY:
            return reason
        return Reason(exit_reasons.UNHEALTHY_REASON.summary, ReasonCode.UNHEALTHY, health.output)

    async def _run(self, instance: Instance, task_id: str, node_id: str, config: ContainerConfig) -> str:
        # The node's load balancer may have disconnected, or reconnected with another client.
        if (docker := self._engines.by_node.get(node_id)) is not None:
            return await run_healthcheck(docker.containers.container(instance.id), config)
        if self._get_state(task_id) == "running":
            return ""

        message = f"its healthcheck cannot be run on the node {instance.node}: {self._explain_node(node_id)}"
        return Reason(message, ReasonCode.UNHEALTHY)

    async def _inspect(self, instance: Instance, node_id: str, timeout: float) -> ContainerDetails:
        if (docker := self._engines.by_node.get(node_id)) is None:
            raise EngineUnavailableError(self._explain_node(node_id))
        async with engine_call("inspect its container", timeout):
            return await engine_api.inspect_container(docker, instance.id)

    def _explain_node(self, node_id: str) -> str:
        node = self._poller.latest.nodes.get(node_id)
        return explain_unreachable(node) if node else "it has left the Swarm"

    def _get_state(self, task_id: str) -> str:
        task = self._poller.latest.tasks.get(task_id)
        return str(task["Status"]["State"]) if task else ""
