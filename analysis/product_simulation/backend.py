"""A fleet backend that runs replicas as containers of the simulated engine.

Containers are named as in the Docker backend, so a load balancer that is killed at any point leaves behind
the same state as a real one.
"""

import asyncio
from collections.abc import Sequence

from analysis.product_simulation.engine import HOST, SimulatedContainer, SimulatedEngine
from loadbalancer.backends.docker.containers.names import FORMER_MARKER, NEXT_MARKER, rank_container
from loadbalancer.config.image_record import ImageRecord
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BackendError, BadRequestError
from loadbalancer.fleet.health.probe.prober import HeartbeatOutcome
from loadbalancer.fleet.model.backend import FullBackend
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.storage import StateStorage
from loadbalancer.fleet.rules.exit_reasons import describe_exit
from loadbalancer.routing.server_kind import ServerKind
from loadbalancer.util.fifo_lock import FifoReadWriteLock

MAX_HOSTNAME = 63

MAX_CALL_SECONDS = 0.02
"""The maximum simulated latency of an engine call."""

MAX_EXIT_NOTICE_SECONDS = 0.3
"""The maximum delay before the load balancer learns that a container has exited."""


class SimulatedBackend(FullBackend, StateStorage):
    """The fleet backend of one simulated load balancer, which runs replicas on a `SimulatedEngine`. It is
    also the storage, so that an outage or a kill affects both.

    Args:
        start_time: The minimum duration of a container start, in seconds.
        stop_time: The duration of a graceful container stop, in seconds.
    """

    def __init__(self, engine: SimulatedEngine, start_time: float = 0.2, stop_time: float = 0.01) -> None:
        self.engine = engine
        self.storage = self
        self.start_time = start_time
        self.stop_time = stop_time
        self.killed = False
        """Whether the load balancer was killed. From then on, calls to this backend have no effect."""
        self.closed = False
        self.lock: FifoReadWriteLock | None = None
        """The fleet's lock. Each backend call asserts that the lock is not held."""
        self.instances: dict[str, Instance] = {}
        """The instances that this load balancer watches, keyed by container ID."""

    # The `Backend` interface

    @property
    def problem(self) -> str:
        """An error message while the engine is unreachable, and otherwise an empty string."""
        return "the engine is unreachable" if self.engine.is_unreachable else ""

    async def open(self) -> None:
        await self._call()
        self.engine.watchers.append(self._on_container_exit)

    async def close(self) -> None:
        self.closed = True
        self._disconnect()

    def validate_hostname(self, hostname: str) -> None:
        """Raise `BadRequestError` if a hostname is longer than `MAX_HOSTNAME` characters."""
        if len(hostname) > MAX_HOSTNAME:
            raise BadRequestError(f"'{hostname}' is too long")

    async def find_instances(self) -> Sequence[Instance]:
        """Return an instance for each container that an earlier load balancer left on the engine.

        Containers that are named after their replica's hostname come first.
        """
        await self._call()
        containers = sorted(
            self.engine.containers.values(),
            key=lambda container: rank_container(container.name, container.identity.hostname, ""),
        )
        instances = []
        for container in containers:
            instance = Instance(container.identity, container.version)
            instance.set_has_hostname(container.name == container.identity.hostname)
            self._watch(instance, container)
            if not container.running:
                self._forget(instance, "exited while no load balancer was running")
            instances.append(instance)
        return instances

    async def resolve(self, spec: ServiceSpec, kept: ImageRecord | None = None) -> ImageRecord | None:
        """Simulate the latency of an image lookup, and return None because the simulation has no images."""
        await self._call()
        return None

    async def start(self, instance: Instance) -> None:
        """Create and start a container. A failed or cancelled start leaves nothing behind."""
        await self._call()
        identity = instance.identity
        await asyncio.sleep(self.start_time + self.engine.random_delay(self.start_time))
        self._require_engine()
        if reason := self.engine.refuse(identity):
            raise BackendError(reason)
        taken = self.engine.find_by_name(identity.hostname) is not None
        name = f"{identity.hostname}{NEXT_MARKER}{self.engine.serial}" if taken else identity.hostname
        container = self.engine.create(name, identity, instance.version)
        self._watch(instance, container)
        if identity.is_job:
            self.engine.terminate(container, describe_exit(0))
        elif self.engine.dies_at_once(identity):
            self.engine.terminate(container, describe_exit(1))

    async def assign_hostname(self, instance: Instance) -> None:
        """Rename the instance's container to the replica's hostname.

        If another container has that name, the other container is renamed first.
        """
        await self._call()
        hostname = instance.identity.hostname
        holder = self.engine.find_by_name(hostname)
        if holder is not None and holder.id != instance.id:
            holder.name = f"{hostname}{FORMER_MARKER}{holder.id}"
            await self._call()
        if (container := self.engine.containers.get(instance.id)) is not None:
            container.name = hostname

    async def stop(self, instance: Instance, grace: float) -> None:
        """Stop and remove a container."""
        await self._call()
        container = self.engine.containers.get(instance.id)
        if container is not None and container.running and grace > 0:
            timeout = grace if container.id in self.engine.hung else min(self.stop_time, grace)
            await asyncio.wait({instance.exited}, timeout=timeout)
            await self._call()
        if (left := self.engine.containers.get(instance.id)) is not None:
            self.engine.remove(left, "stopped")
        self._forget(instance, "stopped")

    async def read_state(self) -> str:
        await self._call()
        return self.engine.saved_state

    async def write_state(self, text: str) -> None:
        await self._call()
        self.engine.saved_state = text

    @property
    def reset_command(self) -> str:
        """The instruction for discarding the saved state, for use in error messages."""
        return "create a new engine"

    def kill(self) -> None:
        """Simulate SIGKILL of the load balancer: all further calls have no effect."""
        self.killed = True
        self._disconnect()

    async def identify(self, host: str, port: int, spec: ServiceSpec) -> ServerKind:
        return ServerKind.KEEP_ALIVE

    async def probe(self, host: str, port: int, spec: ServiceSpec) -> HeartbeatOutcome:
        """Send a heartbeat to a simulated container. The health check options in `spec` are ignored."""
        return await self.engine.probe(host, port)

    # Helpers

    async def _call(self) -> None:
        """Simulate the latency of an engine call.

        Raises:
            EngineUnavailableError: The engine is unreachable before or after the delay.
        """
        self._require_engine()
        if (seconds := self.engine.random_delay(MAX_CALL_SECONDS)) > 0:
            await asyncio.sleep(seconds)
            self._require_engine()

    def _require_engine(self) -> None:
        if self.killed:
            raise asyncio.CancelledError("the load balancer was killed")
        if self.lock is not None and self.lock.is_held:
            raise AssertionError("the fleet called its backend while holding the lock")
        self.engine.require_reachable()

    def _disconnect(self) -> None:
        if self._on_container_exit in self.engine.watchers:
            self.engine.watchers.remove(self._on_container_exit)

    def _watch(self, instance: Instance, container: SimulatedContainer) -> None:
        instance.mark_started(container.id, HOST if container.running else "", container.port)
        self.instances[container.id] = instance

    def _on_container_exit(self, container: SimulatedContainer) -> None:
        """Notify the fleet of a container's exit after a random delay."""
        instance = self.instances.get(container.id)
        if instance is None or self.killed:
            return
        delay = self.engine.random_delay(MAX_EXIT_NOTICE_SECONDS)
        if delay > 0:
            asyncio.get_running_loop().call_later(delay, self._forget, instance, container.reason)
        else:
            self._forget(instance, container.reason)

    def _forget(self, instance: Instance, reason: str) -> None:
        self.instances.pop(instance.id, None)
        instance.mark_exited(reason)
