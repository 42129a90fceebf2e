"""Watches the Swarm tasks of a fleet by polling, because Swarm emits no task events.

A task is one attempt to run a service's container on a node. When a node is down, the managers keep showing
its tasks as running, so `describe_task_exit` treats those tasks as exited. Tasks on a node in the `unknown`
state still count as running.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from aiodocker import Docker
from aiodocker.multiplexed import multiplexed_result_list, multiplexed_result_stream

from loadbalancer.backends.docker.client import EngineConnectivity
from loadbalancer.backends.docker.container_watcher import collect_log_tail
from loadbalancer.backends.docker.logs import build_since_filter, make_line_reader
from loadbalancer.backends.swarm.client import swarm_call
from loadbalancer.backends.swarm.placement import SwarmNode
from loadbalancer.config.validators import format_memory
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model import exit_reasons
from loadbalancer.fleet.model.instance import Instance, InstancePhase, OutputSource, empty_output
from loadbalancer.fleet.model.reason_codes import Reason, ReasonCode
from loadbalancer.util.tasks import JobGroup, SupervisedTask

POLL_INTERVAL_SECONDS, FAST_POLL_INTERVAL_SECONDS = 0.5, 0.1
"""The normal polling interval, and the interval while a caller is waiting for a task."""

POLL_IDLE_FACTOR = 9
"""The delay after a poll is at least this multiple of its duration, so that a large fleet does not overload
the managers.
"""

POLL_TIMEOUT_SECONDS = 10.0
"""Timeout for one poll. A leader election among the managers can block calls for this long."""

COMPLETE = "complete"
"""The state of a task that exited with code 0."""

TERMINAL_STATES = frozenset({COMPLETE, "failed", "shutdown", "rejected", "orphaned", "remove"})
"""The states of a task that is no longer running."""

MISSING_IMAGE_HINT = (
    "; push the image to a registry that all nodes reach, or load it on each node (docker load)"
)

T = TypeVar("T")


class NoEligibleNodeError(BackendError):
    """No Swarm node can currently run the task."""

    code = ErrorCode.NO_ELIGIBLE_NODE


@dataclass(frozen=True, slots=True)
class ClusterSnapshot:
    """The state of a fleet's Swarm tasks and of all nodes at the time of one poll.

    Args:
        polled_at: The event loop time at which the poll started.
        tasks: All tasks of the fleet by ID, including exited ones.
        nodes: All nodes by ID.
    """

    polled_at: float
    tasks: Mapping[str, dict[str, Any]]
    nodes: Mapping[str, SwarmNode]

    def live_tasks(self) -> list[dict[str, Any]]:
        """Return the tasks that are running or about to run."""
        return [task for task in self.tasks.values() if describe_task_exit(task, self.nodes) is None]


def get_container_id(task: dict[str, Any]) -> str:
    """Return the id of a task's container, or an empty string if it has none yet."""
    return str((task["Status"].get("ContainerStatus") or {}).get("ContainerID", ""))


def _get_exit_code(task: dict[str, Any]) -> int:
    return int((task["Status"].get("ContainerStatus") or {}).get("ExitCode", 0))


def describe_task_exit(task: dict[str, Any], nodes: Mapping[str, SwarmNode], memory: int = 0) -> str | None:
    """Return a task's exit reason, or None if the task is running or about to run.

    Args:
        nodes: All nodes by id.
        memory: The task's memory limit in bytes, or 0 if there is none.
    """
    status = task["Status"]
    state, error = status["State"], status.get("Err", "")
    node = nodes.get(task.get("NodeID", ""))
    if state == COMPLETE:
        return exit_reasons.describe_exit(0)
    if state == "failed":
        code = _get_exit_code(task)
        if "unhealthy" in error:
            return exit_reasons.UNHEALTHY_REASON
        exit_reason = (
            exit_reasons.describe_container_exit(code, False, 0)
            if code
            else Reason(error or "the Swarm stopped it", ReasonCode.TASK_FAILED, detail=error)
        )
        if code == exit_reasons.SIGKILL_EXIT_CODE and memory:
            exit_reason = exit_reason.wrap(
                suffix=f"; it may have exceeded its memory limit of {format_memory(memory)}"
            )
        return exit_reason
    if state == "rejected":
        hint = MISSING_IMAGE_HINT if "no such image" in error.lower() else ""
        return Reason(
            f"the node {node.name if node else '?'} cannot run it: {error}{hint}",
            ReasonCode.TASK_FAILED,
            detail=error,
        )
    if state in TERMINAL_STATES:
        return Reason("the Swarm stopped it", ReasonCode.TASK_FAILED)
    if node is not None and node.state == "down":
        return Reason(f"its node {node.name} is down", ReasonCode.NODE_DOWN)
    if task["DesiredState"] in TERMINAL_STATES:
        if node is not None and node.availability == "drain":
            return Reason(f"its node {node.name} is being drained", ReasonCode.NODE_DRAINED)
        return Reason(
            "the Swarm is stopping it because its service was removed or changed externally",
            ReasonCode.SERVICE_CHANGED,
        )
    return None


async def is_task_stopping(docker: Docker, task_id: str) -> bool:
    """Whether Swarm is stopping a task or has stopped it. May raise `DockerError`.

    The load balancer checks its own task with this. `docker stack rm` removes the replicas and the leader
    lock just before it stops the load balancer, which must not recreate them.
    """
    found = await docker.tasks.list(filters={"id": task_id})
    return all(task["DesiredState"] in TERMINAL_STATES for task in found)


class TaskWatcher:
    """Polls a fleet's Swarm tasks, and completes an instance's `exited` and `log_tail` futures when its task
    exits.

    Args:
        label: The label of the fleet's services, as `name=value`.
    """

    def __init__(self, docker: Docker, label: str) -> None:
        self._docker = docker
        self._label = label
        self._watched: dict[str, tuple[Instance, asyncio.Future[str]]] = {}
        """The instance and the future for its exit reason, by task id."""
        self._stopping_tasks: set[str] = set()
        """The IDs of the tasks that someone else was stopping at the last poll, and whose exit has not been
        reported yet. See `_report_exits`.
        """
        self._task_states: dict[str, str] = {}
        """The state of each task at the last poll, by ID."""
        self._waiter_count = 0
        self._poll_requested = asyncio.Event()
        self._next_snapshot: asyncio.Future[ClusterSnapshot] = asyncio.get_running_loop().create_future()
        self._reports = JobGroup()
        self.connectivity = EngineConnectivity()
        self.nodes: Mapping[str, SwarmNode] = {}
        """All nodes by id, as of the last poll."""
        self._poller = SupervisedTask(self._poll, "Swarm task poller")

    def start(self) -> None:
        """Start polling the Swarm in the background, until `close` is called."""
        self._poller.start()

    async def close(self) -> None:
        await self._poller.stop()
        await self._reports.cancel()

    def watch(self, instance: Instance, task_id: str, exited: "asyncio.Future[str]") -> None:
        """Start watching an instance's task.

        Args:
            exited: The future to resolve with the exit reason. Unless it is `instance.exited`, the caller
                must report the exit to the instance.
        """
        self._watched[task_id] = (instance, exited)

    def unwatch(self, task_id: str) -> None:
        """Stop watching a task that the backend is about to stop."""
        self._watched.pop(task_id, None)

    async def wait_for_snapshot(self) -> ClusterSnapshot:
        """Return the result of the next poll."""
        return await asyncio.shield(self._next_snapshot)

    async def check_health(self, task_id: str) -> str:
        """Return why a worker's task is not healthy yet, or an empty string. Swarm shows a task as running
        once its health check has passed, and ends the task when the check fails later.
        """
        if self._task_states.get(task_id) == "running":
            return ""
        if self.connectivity.problem:
            raise BackendError(self.connectivity.problem, code=ErrorCode.ENGINE_UNAVAILABLE)
        return "its node has not seen it pass; a Swarm does not report the output"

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

    async def wait_until_started(
        self, service: str, update: int, memory: int
    ) -> tuple[dict[str, Any], str | None]:
        """Wait until a task's container exists or the task has exited.

        Args:
            service: The service id.
            update: The `ForceUpdate` counter that identifies the task.
            memory: The memory limit in bytes for the exit reason, or 0 if there is none.

        Returns:
            The task and its exit reason, which is None if the task is running.

        Raises:
            NoEligibleNodeError: No node can currently run the task.
        """

        def find(snapshot: ClusterSnapshot) -> tuple[dict[str, Any], str | None] | None:
            for task in snapshot.tasks.values():
                if task["ServiceID"] == service and task["Spec"].get("ForceUpdate", 0) == update:
                    exit_reason = describe_task_exit(task, snapshot.nodes, memory)
                    is_unschedulable = task["Status"]["State"] == "pending" and task["Status"].get("Err")
                    if exit_reason is not None or get_container_id(task) or is_unschedulable:
                        return task, exit_reason
            return None

        task, exit_reason = await self.poll_until(find)
        if exit_reason is None and not get_container_id(task):
            raise NoEligibleNodeError(f"no node of the Swarm can run it now: {task['Status']['Err']}")
        return task, exit_reason

    async def wait_until_exited(self, task_id: str, grace: float) -> int:
        """Wait until a task has exited or its node is down. May raise `DockerError`.

        Args:
            task_id: A task whose service was removed.
            grace: Seconds after which the task may be killed. From then on it is polled directly, because
                Swarm shows its exit code for only a quarter of a second.

        Returns:
            The exit code, or 0 if none was observed.
        """

        def exit_code(task: dict[str, Any] | None) -> int | None:
            if task is None or task["Status"]["State"] in TERMINAL_STATES:
                return _get_exit_code(task) if task else 0
            node = self.nodes.get(task.get("NodeID", ""))
            return 0 if node is not None and node.state == "down" else None

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace):
                return await self.poll_until(lambda snapshot: exit_code(snapshot.tasks.get(task_id)))
        while True:
            found = await self._docker.tasks.list(filters={"id": task_id})
            if (code := exit_code(dict(found[0]) if found else None)) is not None:
                return code
            await asyncio.sleep(FAST_POLL_INTERVAL_SECONDS)

    async def fetch_snapshot(self) -> ClusterSnapshot:
        """Fetch all tasks and nodes. May raise `BackendError`."""
        requested_at = asyncio.get_running_loop().time()
        async with swarm_call("list the replicas", POLL_TIMEOUT_SECONDS):
            tasks = await self._docker.tasks.list(filters={"label": self._label})
            nodes = await self._docker.nodes.list()
        snapshot = ClusterSnapshot(
            requested_at,
            {task["ID"]: dict(task) for task in tasks},
            {node["ID"]: SwarmNode.from_inspection(dict(node)) for node in nodes},
        )
        self.nodes = snapshot.nodes
        self._task_states = {id: task["Status"]["State"] for id, task in snapshot.tasks.items()}
        return snapshot

    async def _poll(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            started_at = loop.time()
            self._poll_requested.clear()
            try:
                snapshot = await self.fetch_snapshot()
            except BackendError as error:
                self.connectivity.record_failure(error)
            else:
                self.connectivity.record_success()
                self._report_exits(snapshot)
                future, self._next_snapshot = self._next_snapshot, loop.create_future()
                future.set_result(snapshot)
            delay = max(
                FAST_POLL_INTERVAL_SECONDS if self._waiter_count else POLL_INTERVAL_SECONDS,
                POLL_IDLE_FACTOR * (loop.time() - started_at),
            )
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self._poll_requested.wait()

    def _report_exits(self, snapshot: ClusterSnapshot) -> None:
        """Complete the `exited` future of each instance whose Swarm task has exited.

        A task that someone else is stopping is reported one poll late. `docker stack rm` removes the replicas
        just before the load balancer, and the delay lets the load balancer notice its own removal before it
        starts replacements. No request is lost, because Swarm keeps such a task running for more than two
        seconds.

        If no other instance is serving, an instance that is being moved to another node is not reported until
        its task has actually exited.
        """
        alive = {task["ID"] for task in snapshot.live_tasks()}
        are_others_serving = any(
            id in alive and watched.phase is InstancePhase.SERVING and not watched.spec.is_worker
            for id, (watched, _) in self._watched.items()
        )
        stopping: set[str] = set()
        for id, (instance, exited) in tuple(self._watched.items()):
            memory = instance.version.spec.memory
            task = snapshot.tasks.get(id)
            exit_reason = (
                describe_task_exit(task, snapshot.nodes, memory) if task else "its service was removed"
            )
            if exit_reason is None:
                continue
            should_defer = id not in self._stopping_tasks or (instance.move_reason and not are_others_serving)
            if should_defer and (task is None or task["Status"]["State"] not in TERMINAL_STATES):
                stopping.add(id)
                continue
            del self._watched[id]
            if exited.done():
                continue
            exited.set_result(exit_reason)
            if exited is instance.exited:
                output = (
                    instance.exit_output
                    if task and task["Status"]["State"] in TERMINAL_STATES
                    else empty_output
                )
                self._reports.start(collect_log_tail(instance, output), f"log tail of {instance.id[:12]}")
        self._stopping_tasks = stopping

    def make_output(self, task_id: str, max_age: float | None = None) -> OutputSource:
        """Return an `OutputSource` for a task's logs, on whichever node the task runs. With `max_age`, it
        omits the lines that are older than that many seconds.
        """

        async def read_chunks(tail: int, follow: bool) -> AsyncIterator[str]:
            params = {"stdout": "1", "stderr": "1", "tail": str(tail), "follow": "1" if follow else "0"}
            params |= build_since_filter(max_age)
            async with self._docker._query(f"tasks/{task_id}/logs", params=params) as response:
                if follow:
                    async for chunk in multiplexed_result_stream(response):  # type: ignore[no-untyped-call]
                        yield chunk
                else:
                    for chunk in await multiplexed_result_list(response):  # type: ignore[no-untyped-call]
                        yield chunk

        return make_line_reader(read_chunks)
