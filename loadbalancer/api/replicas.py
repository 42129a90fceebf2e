"""The responses about replicas, process types and autoscaling."""

from typing import NotRequired

from typing_extensions import TypedDict

from loadbalancer.api.plan import PlanNote


class MemberList(TypedDict):
    """The number of replicas, and their hostnames in the order in which they joined."""

    N: int
    replicas: list[str]
    is_finishing_job: NotRequired[bool]
    """Present after a restart if the worker is replaced only once it has finished its job."""
    is_reused: NotRequired[bool]
    """Present after a restart if the replica runs in a kept container, as when it has saved its data late."""


class ReplicaState(TypedDict):
    """The state of one replica.

    `requests` and `failures` are counted from when its current instance entered the rotation. `node` is the
    name of its Swarm node, or None with another backend.
    """

    hostname: str
    number: int
    state: str
    address: str | None
    id: str | None
    version: int
    image: str | None
    in_flight: int
    requests: int
    failures: int
    missed: int
    restarts: int
    since: str
    load: str
    reason: str | None
    node: str | None
    weight: int
    """With 0, it gets new clients only while no other replica can."""
    condition: str | None
    """A `ReplicaCondition`, which is shown in place of `state`."""
    avoided: str | None
    """Why the replica gets fewer requests: `failures`, `rate_limits` or `unanswered`."""


class FleetState(TypedDict):
    """The desired replica count and the state of every replica."""

    desired: int
    replicas: list[ReplicaState]


class ProcessTypeState(TypedDict):
    """One process type of a service and its replicas.

    Args:
        name: `web`, or the name of a `[process.NAME]` table.
        desired: The desired replica count.
        up: The number of replicas that are healthy, including workers that finish a job in a memory restart.
    """

    name: str
    desired: int
    up: int
    replicas: list[ReplicaState]


class ProcessList(TypedDict):
    """The process types of a service, starting with `web`."""

    processes: list[ProcessTypeState]
    notes: NotRequired[list[PlanNote]]
    """The warnings about a new replica count, in the response to the request that has set it."""


class ScalingState(TypedDict):
    """The observed load and the resulting replica count.

    Args:
        state: `off`, `stable`, `panic` (no scaling down), `asleep` (scaled to zero) or `waking`.
        target: Target number of in-flight requests per replica, or None if autoscaling is off.
        min_replicas: Minimum replica count, or None if autoscaling is off.
        max_replicas: Maximum replica count, or None if autoscaling is off.
        concurrency: Requests currently in flight, including queued ones.
        average: Mean concurrency over the stable window, or None if it has not been measured.
        panic_average: Mean concurrency over the panic window, or None if it has not been measured.
        wanted: The desired replica count.
        had: The number of replicas in rotation.
        reason: Why autoscaling last changed the count, or None if it never has.
        since: When autoscaling last changed the count.
        reason_code: The stable code for `reason`.
    """

    state: str
    target: float | None
    min_replicas: int | None
    max_replicas: int | None
    concurrency: int
    average: float | None
    panic_average: float | None
    wanted: int
    had: int
    reason: str | None
    since: str | None
    reason_code: str | None


class ResourceUsage(TypedDict):
    """What a replica and its child processes use.

    Args:
        memory_bytes: The memory in use.
        cpu_percent: The CPU use since the previous reading, where 100 is one core, or None if there is no
            previous reading.
    """

    memory_bytes: int
    cpu_percent: float | None


class UsageReport(TypedDict):
    """The usage by hostname. A replica is left out if its usage is unknown."""

    replicas: dict[str, ResourceUsage]
