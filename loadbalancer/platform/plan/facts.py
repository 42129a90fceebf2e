"""What the checks of a plan know about folders, volumes and replicas. `control.planner` collects it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from loadbalancer.artifacts.folders.data_comparison import FolderData
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.platform.plan.checks.containers import InspectedContainers
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.effective_config import EffectiveConfig
from loadbalancer.platform.state.service_list import ServiceEntry


@dataclass(frozen=True, slots=True)
class ServiceData:
    """What a plan needs to know about the data of a service that it changes.

    Args:
        running: The spec that the service runs, or ran before `down`.
        own: What a switch from that spec's folder does.
        others: As in `checks.renaming.check_renamed_service`.
        active: The options in effect, or None for a new service. After a failed change, they are not the
            wanted ones.
        seeded: The volumes, each as `NAME:TARGET`, that the running version mounts although its spec lacks
            them.
        to_seed: The new volumes that are to start with the files of the running replicas.
        anonymous_paths: The mount points of the anonymous volumes that a removed service has left.
    """

    running: ServiceSpec = field(default_factory=ServiceSpec)
    own: FolderData = field(default_factory=FolderData)
    others: Mapping[str, FolderData] = field(default_factory=dict)
    active: ServiceEntry | None = None
    seeded: Sequence[str] = ()
    to_seed: Sequence[str] = ()
    anonymous_paths: Sequence[str] = ()


class RunningService(NamedTuple):
    """A service as it runs. `spec` is that of the version which a new replica would get."""

    replica_set: ReplicaSet
    desired: DesiredService
    spec: ServiceSpec
    config: EffectiveConfig
    has_jobs: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Switch:
    """A service that `deploy` or `rollback` takes from the version `running` to `target`.

    Args:
        is_rollback: Whether `target` has served before.
        mounts: The spec of `running`, with the volumes that it mounts without listing them if those matter.
        next_mounts: The same for `target`.
        seeded: As in `ServiceData`, for `target`, if a rollback changes the listed volumes.
        folder: What the switch does to the files of process replicas.
        folder_error: Why that is unknown.
    """

    name: str
    service: RunningService
    running: ServiceVersion
    target: ServiceVersion
    is_rollback: bool
    mounts: ServiceSpec
    next_mounts: ServiceSpec
    seeded: Sequence[str]
    folder: FolderData
    folder_error: str

    @property
    def replaces_replicas(self) -> bool:
        return not self.running.shares_replicas_with(self.target)


@dataclass(frozen=True, slots=True)
class Facts:
    """All that was inspected for one plan. The last three fields are empty if it leaves out the replicas.

    Args:
        data: For each service that is edited, or that the request removes, by name.
        containers: Those that the change removes.
        multiplied: The single web containers beside which it starts further ones.
        running: The existing services that are edited, scaled or restarted, by name.
    """

    data: Mapping[str, ServiceData] = field(default_factory=dict)
    switches: Sequence[Switch] = ()

    containers: Sequence[InspectedContainers] = ()
    multiplied: Sequence[InspectedContainers] = ()
    running: Mapping[str, RunningService] = field(default_factory=dict)
