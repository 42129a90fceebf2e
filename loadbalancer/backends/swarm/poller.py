"""Polls the tasks, nodes and volume records of a Swarm, because Swarm emits no task events.

All services of a load balancer share one poller, so the number of Engine calls does not grow with them.
"""

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NoReturn, TypeVar

from aiodocker import Docker

from loadbalancer.backends.docker.client import EngineConnectivity, connect
from loadbalancer.backends.docker.containers.config import LABEL_FLEET
from loadbalancer.backends.swarm.client import explain_outage, swarm_call
from loadbalancer.backends.swarm.overlay import OverlayMonitor
from loadbalancer.backends.swarm.placement import SwarmNode
from loadbalancer.backends.swarm.volume_records import LABEL_SOURCE, VolumeRecord
from loadbalancer.errors import BackendError
from loadbalancer.util.tasks import SupervisedTask, run_with_helpers
from loadbalancer.util.waiting import wait_for_first

POLL_INTERVAL_SECONDS = 0.5

FAST_POLL_INTERVAL_SECONDS = 0.1
"""The polling interval while a caller is waiting for a task."""

POLL_IDLE_FACTOR = 9
"""The delay after a poll is this multiple of its duration, so that a large fleet does not overload the
managers.
"""

MAX_POLL_INTERVAL_SECONDS = 3.0
"""The limit of that delay. A poll may also be slow because the managers are electing a leader."""

POLL_TIMEOUT_SECONDS = 10.0
"""Timeout for one poll. A leader election among the managers can block calls for this long."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class ClusterSnapshot:
    """The state of the Swarm at the time of one poll.

    Args:
        polled_at: The event loop time at which the poll started.
        tasks: The tasks of all fleets by ID, including exited ones. A label filter cannot match a prefix, so
            it cannot select just the services of one load balancer.
        nodes: All nodes by ID.
        volumes: The records of all local volumes, oldest first.
    """

    polled_at: float
    tasks: Mapping[str, dict[str, Any]]
    nodes: Mapping[str, SwarmNode]
    volumes: Sequence[VolumeRecord] = ()


SnapshotListener = Callable[[ClusterSnapshot], None]


def compute_poll_delay(duration: float, *, has_waiters: bool) -> float:
    """Return the seconds between a poll that took `duration` and the next one."""
    interval = FAST_POLL_INTERVAL_SECONDS if has_waiters else POLL_INTERVAL_SECONDS
    return min(max(interval, POLL_IDLE_FACTOR * duration), MAX_POLL_INTERVAL_SECONDS)


class SwarmPoller:
    """Polls the Swarm for as long as it has listeners."""

    def __init__(self) -> None:
        self.connectivity = EngineConnectivity()
        self.latest = ClusterSnapshot(-math.inf, {}, {})
        self.overlay = OverlayMonitor(lambda: self.latest.nodes)
        self._listeners: list[SnapshotListener] = []
        self._waiter_count = 0
        self._poll_requested = asyncio.Event()
        self._polled = asyncio.Event()
        """Set and replaced after each successful poll."""
        self._task: SupervisedTask | None = None

    def subscribe(self, listener: SnapshotListener) -> None:
        """Call `listener` with the result of each poll."""
        self._listeners.append(listener)
        if self._task is None:
            self._task = SupervisedTask(self._run, "Swarm task poller")
            self._task.start()

    async def unsubscribe(self, listener: SnapshotListener) -> None:
        """Stop calling `listener`, if it has subscribed."""
        if listener in self._listeners:
            self._listeners.remove(listener)
        if not self._listeners and (task := self._task) is not None:
            self._task = None
            await task.stop()

    async def wait_for_snapshot(self) -> ClusterSnapshot:
        """Wait for the next poll, and return the latest result."""
        await self._polled.wait()
        return self.latest

    async def poll_until(self, find: Callable[[ClusterSnapshot], T | None]) -> T:
        """Poll the Swarm at the fast interval, and return the first result of `find` that is not None. `find`
        is called only with snapshots from polls that start after this call.
        """
        requested_at = asyncio.get_running_loop().time()
        self._waiter_count += 1
        self._poll_requested.set()
        try:
            while True:
                snapshot = await self.wait_for_snapshot()
                if snapshot.polled_at >= requested_at and (found := find(snapshot)) is not None:
                    return found
        finally:
            self._waiter_count -= 1

    async def fetch_snapshot(self, docker: Docker) -> ClusterSnapshot:
        """Fetch a snapshot now. May raise `BackendError`."""
        requested_at = asyncio.get_running_loop().time()
        async with swarm_call("list the replicas", POLL_TIMEOUT_SECONDS):
            tasks = await docker.tasks.list(filters={"label": LABEL_FLEET})
            nodes = await docker.nodes.list()
            configs = await docker.configs.list(filters={"label": LABEL_SOURCE})

        configs.sort(key=lambda config: datetime.fromisoformat(config["CreatedAt"]))
        if requested_at >= self.latest.polled_at:  # A concurrent call may have overtaken this one.
            self.latest = ClusterSnapshot(
                requested_at,
                {task["ID"]: dict(task) for task in tasks},
                {node["ID"]: SwarmNode.from_inspection(dict(node)) for node in nodes},
                [VolumeRecord.from_inspection(config) for config in configs],
            )
        return self.latest

    async def _run(self) -> None:
        async with connect() as docker:
            await run_with_helpers(self._poll(docker), self.overlay.run(docker))

    async def _poll(self, docker: Docker) -> NoReturn:
        clock = asyncio.get_running_loop().time
        while True:
            started_at = clock()
            self._poll_requested.clear()
            try:
                self._publish(await self.fetch_snapshot(docker))
            except BackendError as error:
                self.connectivity.record_failure(await explain_outage(docker, error))

            delay = compute_poll_delay(clock() - started_at, has_waiters=self._waiter_count > 0)
            await wait_for_first(work=self._poll_requested.wait(), timeout=delay)

    def _publish(self, snapshot: ClusterSnapshot) -> None:
        self.connectivity.record_success()
        for listener in self._listeners:
            listener(snapshot)
        self._polled.set()
        self._polled = asyncio.Event()
