"""Takes over the Swarm services that an earlier run of the load balancer has left behind."""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from loadbalancer.backends.docker.containers.config import LABEL_HOSTNAME
from loadbalancer.backends.interrupted_jobs import log_interrupted_job
from loadbalancer.backends.swarm import network
from loadbalancer.backends.swarm.client import swarm_call
from loadbalancer.backends.swarm.factory import ServiceConfigFactory
from loadbalancer.backends.swarm.local_volumes import LocalVolumes
from loadbalancer.backends.swarm.poller import ClusterSnapshot
from loadbalancer.backends.swarm.service_spec import (
    get_mounts,
    get_service_env,
    parse_replica_services,
)
from loadbalancer.backends.swarm.services import SwarmServiceManager
from loadbalancer.backends.swarm.task_watcher import (
    describe_task_exit,
    get_container_id,
)
from loadbalancer.backends.swarm.tracker import TaskTracker
from loadbalancer.backends.swarm.volume_records import LocalMounts
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.shared_secret import FleetToken


@dataclass(slots=True, kw_only=True)
class SwarmAdopter:
    """Adopts the Swarm services of one fleet's replicas, and removes those of its jobs."""

    services: SwarmServiceManager
    volumes: LocalVolumes
    factory: ServiceConfigFactory
    tracker: TaskTracker

    leftover_tasks: set[str] = field(default_factory=set, init=False)
    """The tasks of an earlier run's jobs, which may still be using their grace period."""

    async def adopt_all(
        self, listed: dict[str, dict[str, Any]], snapshot: ClusterSnapshot, token: FleetToken | None
    ) -> list[Instance]:
        """Return an instance for each replica among the `listed` Swarm services, which are keyed by ID."""
        started = {task["ServiceID"]: task for task in snapshot.tasks.values() if get_container_id(task)}
        tasks = {
            task["ServiceID"]: task
            for task in snapshot.tasks.values()
            if get_container_id(task) and describe_task_exit(task, snapshot.nodes) is None
        }

        if token is not None:
            token.adopt_newest(
                (details["CreatedAt"], get_service_env(details)) for details in listed.values()
            )

        versions, non_replica_ids = parse_replica_services(listed.values())
        instances = []
        async with swarm_call("adopt the replicas"):
            for service in non_replica_ids:
                if hostname := listed[service]["Spec"]["Labels"].get(LABEL_HOSTNAME):
                    log_interrupted_job(hostname)
                if service in tasks:
                    self.leftover_tasks.add(tasks[service]["ID"])
                if service in started:
                    await self._adopt_volumes(started[service])
                await self.services.remove(service)

            for swarm_service, version in versions.items():
                task = tasks.get(swarm_service.id)
                swarm_service.node_id = task.get("NodeID", "") if task else ""
                self.services.adopt(swarm_service)
                if last_task := task or started.get(swarm_service.id):
                    swarm_service.local_mounts = await self._adopt_volumes(last_task, swarm_service.identity)

                instance = Instance(swarm_service.identity, version)
                replica_network = await self.factory.find_primary_network(version.spec)
                if task is None or network.get_task_address(task, replica_network.id) is None:
                    self.tracker.track_exited(instance, swarm_service)
                else:
                    self.tracker.track(instance, swarm_service, task, replica_network)
                instances.append(instance)

        await _mark_unreachable(instances)
        return instances

    async def _adopt_volumes(
        self, task: dict[str, Any], identity: ReplicaIdentity | None = None
    ) -> LocalMounts:
        """Record the node of a task's data, and return its local mounts. The load balancer that has started
        the task may have been killed before it could do that.
        """
        mounts = await self.volumes.find_local(get_mounts(task["Spec"]))
        await self.volumes.record(task["NodeID"], mounts, identity)
        return mounts


async def _mark_unreachable(instances: list[Instance]) -> None:
    """Probe the web instances of each replica that has several, because the fleet stops all but one of those
    that it can reach. The others are left to their heartbeats, so that they do not delay a takeover.
    """
    running = [each for each in instances if not (each.exited.done() or each.identity.is_worker)]
    counts = Counter(instance.identity for instance in running)

    async def probe(instance: Instance) -> None:
        if failure := await instance.find_network_failure():
            instance.mark_unreachable(failure)

    await asyncio.gather(*(probe(instance) for instance in running if counts[instance.identity] > 1))
