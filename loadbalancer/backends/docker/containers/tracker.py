"""Connects an instance to its container, so that the fleet learns of its address, output, health and exit."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from weakref import WeakKeyDictionary

import structlog
from aiodocker import Docker

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker import engine_api, network
from loadbalancer.backends.docker.client import engine_call
from loadbalancer.backends.docker.containers.config import build_health_command
from loadbalancer.backends.docker.containers.health_command import run_health_command
from loadbalancer.backends.docker.containers.template_readiness import (
    TemplateReadinessCheck,
    get_start_period,
    run_healthcheck,
)
from loadbalancer.backends.docker.containers.watcher import ContainerWatcher, has_run_before, is_running
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.backends.docker.streams.log_feed import EngineLogFeed
from loadbalancer.backends.docker.streams.logs import make_container_output
from loadbalancer.backends.docker.volumes.anonymous import find_anonymous_mounts, list_seeded_targets
from loadbalancer.backends.procfs import are_leaves_stopped
from loadbalancer.config.container_template import build_healthcheck_command
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.inspector import InstanceInspector
from loadbalancer.fleet.model.instance import Instance

TOP_TIMEOUT_SECONDS = 1.0
"""Timeout for listing a container's processes. It is short because the next heartbeat waits for the result.
"""

log = structlog.get_logger(__name__)


class InstanceTracker:
    """Tracks the containers that a backend has started or adopted.

    Args:
        closed: Resolved when the backend closes, which ends the feeds of output.
        in_container: Whether the load balancer itself runs in a container on this engine.
        is_resumable: See `Instance.is_resumable`.
        has_data: Looks into the container of an instance.
    """

    def __init__(
        self,
        docker: Docker,
        watcher: ContainerWatcher,
        closed: "asyncio.Future[None]",
        *,
        in_container: bool,
        is_resumable: Callable[[Instance], bool],
        has_data: Callable[[Instance], Awaitable[bool]],
    ) -> None:
        self._is_resumable = is_resumable
        self._has_data = has_data
        self._docker = docker
        self._watcher = watcher
        self._closed = closed
        self._in_container = in_container
        self._start_times: WeakKeyDictionary[Instance, str] = WeakKeyDictionary()
        """The `StartedAt` of each instance, which tells the runs of one container apart."""

    def track(self, instance: Instance, details: ContainerDetails, address: str) -> None:
        """Record that an instance runs in the container with this inspect data, and watch the container."""
        started_at = self._start_times[instance] = details["State"].get("StartedAt", "")

        # The peers and the desired state may still know an earlier run of the container.
        is_one_of_several = instance.identity.is_worker or has_run_before(details)
        incarnation = f"{details['Id']}-{started_at}" if is_one_of_several else ""
        instance.mark_started(details["Id"], address, instance.version.spec.port, incarnation)

        container = self._docker.containers.container(instance.id)
        health_command = build_health_command(instance.identity, instance.version)
        check_health = partial(run_health_command, container, health_command) if health_command else None
        config = details["Config"]
        has_template = instance.version.spec.container_template is not None
        healthcheck = tuple(build_healthcheck_command(config))

        instance.attach(
            InstanceInspector(
                make_container_output(container),
                recent_output=partial(make_container_output, container),
                feed=self._make_feed(instance),
                is_stopped=lambda: self._is_stopped(instance),
                check_health=check_health,
                anonymous_volumes=list(find_anonymous_mounts(instance.version.spec, details)),
                seeded_volumes=list_seeded_targets(details),
                check_ready=TemplateReadinessCheck(instance) if has_template else None,
                run_healthcheck=partial(run_healthcheck, container, config) if healthcheck else None,
                healthcheck_command=healthcheck,
                healthcheck_start_period=get_start_period(config),
                has_remote_address=not self._in_container and network.is_remote_address(details, address),
                exposed_ports=_list_exposed_ports(config.get("ExposedPorts") or ()),
                is_resumable=partial(self._is_resumable, instance),
                has_data=partial(self._has_data, instance),
            )
        )

        instance.set_paused(bool(details["State"].get("Paused")))
        self._watcher.watch(instance, details)

    def track_exited(self, instance: Instance, details: ContainerDetails, reason: str) -> None:
        """Record that an instance's container cannot serve. Its output can still be read."""
        instance.mark_started(details["Id"], "", 0)
        self._start_times[instance] = details["State"].get("StartedAt", "")
        is_resumable = partial(self._is_resumable, instance)
        instance.attach(
            InstanceInspector(instance.output, feed=self._make_feed(instance), is_resumable=is_resumable)
        )
        instance.mark_exited(reason)

    def is_same_run(self, instance: Instance, details: ContainerDetails) -> bool:
        """Return whether inspect data shows the container in the same run that the instance stands for."""
        return is_running(details) and bool(details["State"]["StartedAt"] == self._start_times[instance])

    def _make_feed(self, instance: Instance) -> EngineLogFeed:
        return EngineLogFeed(self._docker, f"containers/{instance.id}/logs", instance.exited, self._closed)

    async def _is_stopped(self, instance: Instance) -> bool:
        """Whether a signal such as SIGSTOP has suspended the container's program. This inspects the process
        list, because Docker emits no event when a process is suspended.
        """
        try:
            async with engine_call("list the processes of a replica", timeout=TOP_TIMEOUT_SECONDS):
                rows = await engine_api.list_processes(self._docker, instance.id, "pid,stat,ppid")
        except BackendError as error:
            log.debug(
                "cannot list replica processes",
                code=LogCode.PROCESS_LIST_UNAVAILABLE,
                replica=instance.identity.hostname,
                reason=str(error),
            )
            return False
        return all(len(row) == 3 for row in rows) and are_leaves_stopped(rows)


def _list_exposed_ports(names: Iterable[str]) -> list[int]:
    """Return the numbers of the TCP ports among `names`, such as `8000/tcp` and `53/udp`."""
    numbers = (name.removesuffix("/tcp") for name in names)
    return sorted(int(number) for number in numbers if number.isdecimal())
