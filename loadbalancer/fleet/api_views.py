"""Immutable views of the fleet's state for the admin API."""

from collections.abc import Iterable
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any

from loadbalancer.config.service_spec import WEB, ServiceVersion
from loadbalancer.fleet.model.replica import Replica, ReplicaStatus
from loadbalancer.fleet.model.replica_set import ReplicaSet


@dataclass(frozen=True, slots=True)
class ReplicaState:
    """The state of one replica, as the admin API reports it.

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
    node: str | None = None


@dataclass(frozen=True, slots=True)
class FleetState:
    """The desired replica count and the state of every replica, as the admin API reports them."""

    desired: int
    replicas: tuple[ReplicaState, ...]


@dataclass(frozen=True, slots=True)
class ProcessTypeState:
    """One process type of a service and its replicas, as the admin API reports them.

    Args:
        name: `web`, or the name of a `[process.NAME]` table.
        desired: The desired replica count.
        up: The number of replicas that are healthy.
    """

    name: str
    desired: int
    up: int
    replicas: tuple[ReplicaState, ...]


def describe_fleet(replica_set: ReplicaSet) -> FleetState:
    """Return the state of every replica, including those that are being added or removed."""
    return FleetState(
        desired=replica_set.size, replicas=tuple(map(_describe_replica, replica_set.sorted_replicas()))
    )


def describe_processes(replica_set: ReplicaSet, names: Iterable[str]) -> list[ProcessTypeState]:
    """Return the state of the named process types, and of any other type that still has replicas."""
    groups: dict[str, list[Replica]] = {name: [] for name in names}
    for replica in replica_set.select():
        groups.setdefault(replica.identity.process, []).append(replica)
    return [
        ProcessTypeState(
            name,
            desired=sum(replica.is_member for replica in replicas),
            up=sum(replica.display_state == ReplicaStatus.UP for replica in replicas),
            replicas=tuple(map(_describe_replica, replicas)),
        )
        for name, replicas in sorted(groups.items(), key=lambda group: group[0] != WEB)
    ]


def _describe_replica(replica: Replica) -> ReplicaState:
    instance, upstream = replica.instance, replica.upstream
    return ReplicaState(
        hostname=replica.hostname,
        number=replica.number,
        state=replica.display_state,
        address=instance.address if instance and not replica.is_worker else None,
        id=instance.id if instance else None,
        version=replica.version.number,
        image=replica.version.image,
        in_flight=upstream.in_flight if upstream else 0,
        requests=upstream.successes + upstream.failures if upstream else 0,
        failures=upstream.failures if upstream else 0,
        missed=replica.missed_heartbeats,
        restarts=replica.restarts,
        since=format_timestamp(replica.since),
        load=replica.load.value,
        reason=replica.display_reason,
        node=instance.node if instance and instance.node else None,
    )


@dataclass(frozen=True, slots=True)
class ScalingState:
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


def format_timestamp(date: datetime) -> str:
    """Format a UTC time as an RFC 3339 timestamp."""
    return date.strftime("%Y-%m-%dT%H:%M:%SZ")


@dataclass(frozen=True, slots=True)
class VersionState:
    """A version's number and image. Process replicas have no image."""

    version: int
    image: str | None
    image_id: str | None

    @classmethod
    def from_version(cls, version: ServiceVersion) -> "VersionState":
        return cls(version.number, version.image, version.image_id)


@dataclass(frozen=True, slots=True)
class KnownVersion:
    """A version as the admin API lists it: one that can be rolled back to, or that replicas currently run.

    Args:
        version: The version number.
        image: The image name, or None for process replicas.
        command: The replicas' command, or an empty string for the image's default.
        since: When the version first served (RFC 3339), or None if it has not or the time is unknown.
        current: Whether this is the current version. A new version becomes current only when its deployment
            is done.
        good: Whether the version has served, so that it can be rolled back to.
        replicas: The number of replicas that run it.
        changes: Differences from the version `compared_with`, without the values of environment variables.
        folder: The working directory of its processes, or None if it has no folder of its own.
        cause: What created the version, `config` or `deploy`, or None if it is unknown.
        rejected: Whether a user rolled it back. If so, `rollback` returns to it only when given its number.
        compared_with: The version that it was built on, or the next older one if that is no longer known.
    """

    version: int
    image: str | None
    command: str
    since: str | None
    current: bool
    good: bool
    replicas: int
    changes: list[str]
    folder: str | None = None
    image_id: str | None = None
    cause: str | None = None
    created_at: str | None = None
    commit: str | None = None
    rejected: bool = False
    compared_with: int | None = None


@dataclass(frozen=True, slots=True)
class PreDeployState:
    """The status of a deployment's build, `--before` and release commands.

    Args:
        state: `running`, `done` or `failed`.
        output: The last output lines.
    """

    state: str
    output: list[str]


@dataclass(frozen=True, slots=True)
class DeploymentState:
    """The status of a deployment.

    Args:
        id: Sequence number starting at 1, or 0 if nothing has been deployed.
        state: A `DeploymentStage` value.
        before: The previous version (`from` in JSON), or None if nothing has been deployed.
        to: The version being deployed.
        replaced: The number of replicas that run the new version.
        total: The total number of replicas.
        reason: Why the deployment was rolled back or failed.
        since: When the current stage started.
        command: The pre-deploy command (`before` in JSON), or None if there is none.
        cause: The `RollbackCause`, or None if there was no rollback or its cause is unknown.
        waiting: Why the rollout waits for its state to be saved, or None if it does not.
        baked: True while the other replicas are replaced after the canaries have passed, and otherwise None.
        jobs: The IDs of the pre-deploy commands that have started, or None if there are no such commands.
        note: What the user should know about the deployment, or None.
    """

    id: int
    state: str
    before: VersionState | None
    to: VersionState
    replaced: int
    total: int
    reason: str | None
    since: str | None
    command: PreDeployState | None = None
    cause: str | None = None
    waiting: str | None = None
    baked: bool | None = None
    jobs: tuple[str, ...] | None = None
    note: str | None = None

    def as_dict(self) -> dict[str, Any]:
        """Return the fields as a JSON object, with `before` renamed to `from` and `command` to `before`. The
        fields `command`, `cause`, `waiting`, `baked`, `jobs` and `note` are omitted if they are None.
        """
        names = {"before": "from", "command": "before"}
        fields = {names.get(name, name): value for name, value in asdict(self).items()}
        optional = ("before", "cause", "waiting", "baked", "jobs", "note")
        return {name: value for name, value in fields.items() if value is not None or name not in optional}
