"""Connects an instance to its task, so that the fleet learns of its address, output, health and exit."""

import asyncio
from datetime import datetime
from functools import partial
from typing import Any

from aiodocker import Docker

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.network import ReplicaNetwork
from loadbalancer.backends.docker.streams.log_feed import EngineLogFeed
from loadbalancer.backends.swarm import network
from loadbalancer.backends.swarm.healthcheck import TaskHealthchecks
from loadbalancer.backends.swarm.overlay import describe_unreachable, is_cut_off_with_node
from loadbalancer.backends.swarm.poller import SwarmPoller
from loadbalancer.backends.swarm.service_spec import (
    SwarmService,
    list_named_anonymous_volumes,
)
from loadbalancer.backends.swarm.task_streams import TaskStreams
from loadbalancer.backends.swarm.task_watcher import (
    TERMINAL_STATES,
    TaskWatcher,
    get_container_id,
)
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.inspector import InstanceInspector
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules import exit_reasons


class TaskTracker:
    """Tracks the Swarm services that a backend has started or adopted.

    Args:
        instances: Receives the Swarm service of each tracked instance.
        closed: Resolved when the backend closes, which ends the feeds of output.
    """

    def __init__(
        self,
        docker: Docker,
        poller: SwarmPoller,
        task_watcher: TaskWatcher,
        instances: dict[Instance, SwarmService],
        closed: "asyncio.Future[None]",
        healthchecks: TaskHealthchecks,
    ) -> None:
        self._healthchecks = healthchecks
        self._docker = docker
        self._poller = poller
        self._task_watcher = task_watcher
        self._instances = instances
        self._closed = closed

    def track(
        self,
        instance: Instance,
        swarm_service: SwarmService,
        task: dict[str, Any],
        replica_network: ReplicaNetwork,
    ) -> None:
        """Record an instance's address and start watching its task."""
        address = network.get_task_address(task, replica_network.id) or ""
        if not address and task["Status"]["State"] not in TERMINAL_STATES:
            raise BackendError(
                f"{swarm_service.identity.hostname} has no address on the network '{replica_network.name}'",
                code=ErrorCode.NETWORK_ERROR,
            )

        swarm_service.task_id = task["ID"]
        instance.mark_started(get_container_id(task), address, instance.version.spec.port)
        self._instances[instance] = swarm_service
        node = self._poller.latest.nodes.get(swarm_service.node_id)
        instance.set_node(node.name if node else "")

        if instance.attachment is not None:
            streams = TaskStreams(self._docker, instance, task["ID"], node.engine_version if node else "")
            instance.attachment.streams = streams
            streams.open()
            self._task_watcher.watch(instance, task["ID"], streams.task_exited)
            return

        output = self._task_watcher.make_output(swarm_service.task_id)
        instance.attach(
            InstanceInspector(
                output,
                recent_output=partial(self._task_watcher.make_output, task["ID"]),
                feed=EngineLogFeed(self._docker, f"tasks/{task['ID']}/logs", instance.exited, self._closed),
                check_health=partial(self._task_watcher.check_health, task["ID"]),
                anonymous_volumes=list_named_anonymous_volumes(task),
                find_network_failure=partial(self._find_network_failure, swarm_service.node_id, address),
                has_local_data=bool(swarm_service.local_mounts),
                created_at=datetime.fromisoformat(task["CreatedAt"]).timestamp(),
                find_fatal_healthcheck=partial(self._healthchecks.find, instance, task["ID"], task["NodeID"]),
            )
        )
        self._task_watcher.watch(instance, task["ID"], instance.exited)

    async def _find_network_failure(self, node_id: str, address: str) -> str:
        """Return why a task is unreachable, or an empty string. If Swarm says that the task has ended or that
        its node is down, the task watcher reports that instead.
        """
        node = self._poller.latest.nodes.get(node_id)
        if node is None or not address or not await is_cut_off_with_node(self._docker, node_id, address):
            return ""
        return describe_unreachable(node)

    def track_exited(self, instance: Instance, swarm_service: SwarmService) -> None:
        """Record that an instance's task has ended while no load balancer was watching it."""
        self._instances[instance] = swarm_service
        instance.mark_started(swarm_service.id, "", 0)
        instance.mark_exited(exit_reasons.UNOBSERVED_EXIT_REASON)
