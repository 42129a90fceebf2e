"""A request to change services, and the plan that results from it."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cached_property
from typing import NamedTuple

from loadbalancer.api.findings import Finding
from loadbalancer.api.plan import ServiceChange
from loadbalancer.config.image_record import ImageRecord
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.platform.plan import projects
from loadbalancer.platform.plan.access_map import AccessMap
from loadbalancer.platform.plan.effects import Effects, ServingService, compare_services
from loadbalancer.platform.plan.facts import Facts
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry
from loadbalancer.platform.state.version_plan import VersionPlan


class Trigger(Enum):
    """The ways to change a service."""

    START = auto()
    RELOAD = auto()
    APPLY = auto()
    UP = auto()
    DOWN = auto()
    DEPLOY = auto()
    """Any request to `/lb/deploy`, which can also return one service to an earlier version."""
    ROLLBACK = auto()
    SCALE = auto()
    """Also the dashboard's removal of replicas."""
    RESTART = auto()

    @property
    def edits_configuration(self) -> bool:
        return self not in (Trigger.DEPLOY, Trigger.ROLLBACK, Trigger.SCALE, Trigger.RESTART)

    @property
    def reads_file(self) -> bool:
        return self.edits_configuration and self is not Trigger.DOWN


class Target(NamedTuple):
    """Where `deploy` or `rollback` takes a service.

    Args:
        running: The version that it leaves, if any.
        version: The one that it gets, or None if its first deployment is aborted.
    """

    running: ServiceVersion | None
    version: ServiceVersion | None


class ReplicaChange(NamedTuple):
    """What `scale` or `restart` does to the replicas of a service.

    Args:
        hostnames: Those that may lose their containers.
        counts: The new number of replicas, by process type.
    """

    hostnames: Collection[str]
    counts: Mapping[str, int] = {}


@dataclass(frozen=True, slots=True)
class ChangeRequest:
    """What a command asks for.

    Args:
        services: The services to add or update. For a rollback, they are given as they will serve.
        specs: The configured spec of each of them that is to be planned, by name.
        project: The project that asks. If it is empty, `services` replace the server's own configuration.
        removed: The names of the project's services to remove.
        targets: The services that get another version without an edit, by name.
        replicas: The services that keep their version, but not their replicas, by name.
        force: Whether to undo what `deploy` and `rollback` have changed.
        names: All services in the project's file, including those that the request leaves alone.
        declining_web: The names of the `services` whose table says `web = false`.
        built: The names of those whose image `up` builds.
        notices: What the loader has found in the file.
        has_before: Whether a deployment comes with a `--before` command.
    """

    trigger: Trigger
    services: Sequence[ServiceEntry] = ()
    specs: Mapping[str, ServiceSpec] = field(default_factory=dict)
    project: str = ""
    removed: Collection[str] = ()
    targets: Mapping[str, Target] = field(default_factory=dict)
    replicas: Mapping[str, ReplicaChange] = field(default_factory=dict)
    force: bool = False
    names: Collection[str] = ()
    declining_web: Collection[str] = ()
    built: Collection[str] = ()
    notices: Sequence[Finding] = ()
    has_before: bool = False


@dataclass(frozen=True, slots=True)
class ObservedService:
    """What a plan needs to know about an existing service.

    Args:
        desired: The stored state of its pool, or None until the service has a version.
        is_settled: Whether its last change is done or aborted.
        runs_sample: Whether it runs the sample program.
        has_other_code: The result of `VersionHistory.has_other_code`, if the request is forced.
        image: The image to which the requested tag points, if it was looked up.
    """

    desired: DesiredService | None = None
    is_settled: bool = False
    runs_sample: bool = False
    has_other_code: bool = False
    image: ImageRecord | None = None


@dataclass(frozen=True, slots=True)
class Edit:
    """A service that gets a configuration, which may be the one that it has.

    Args:
        spec: The configured spec.
        previous: What was wanted of the service so far.
        keys: The edited keys.
        version: What it deploys, unless that is nothing or its first version.
        change: The edit as the admin API reports it, or None if it changes nothing.
    """

    entry: ServiceEntry
    spec: ServiceSpec
    previous: ServiceEntry | None
    observed: ObservedService
    keys: Sequence[str]
    version: VersionPlan | None = None
    replaces_replicas: bool = False
    change: ServiceChange | None = None

    @property
    def name(self) -> str:
        return self.entry.name

    @property
    def new_spec(self) -> ServiceSpec | None:
        """The spec of the new version, or None if there is none."""
        if self.observed.desired is None:
            return self.spec
        return self.version.version.spec if self.version else None


class Removal(NamedTuple):
    """A service that is no longer wanted. Unless it `was_wanted`, an earlier command has removed it."""

    entry: ServiceEntry
    desired: DesiredService | None
    was_wanted: bool


@dataclass(frozen=True, kw_only=True)
class ChangePlan:
    """The effects of a request. `check_plan` adds the last two fields.

    Args:
        state: The desired state before the change.
        wanted: All services afterwards, including those of other owners.
        changes: The edits and removals as the admin API reports them.
        before: All services as they serve now, by name.
        after: All services as they will serve.
    """

    request: ChangeRequest
    state: DesiredServiceList
    wanted: Sequence[ServiceEntry]
    before: Mapping[str, ServingService]
    after: Mapping[str, ServingService]
    changes: list[ServiceChange] = field(default_factory=list)
    edits: Sequence[Edit] = ()
    removals: Sequence[Removal] = ()

    facts: Facts = field(default_factory=Facts)
    findings: Sequence[Finding] = ()

    @property
    def changed_services(self) -> list[str]:
        return [change["service"] for change in self.changes]

    @property
    def uploads(self) -> list[str]:
        """The services whose code must be uploaded before the plan can be carried out."""
        return [name for name, spec in self.request.specs.items() if spec.awaits_upload]

    # The checks of all services share these, which would otherwise take quadratic time.

    @cached_property
    def effects(self) -> Effects:
        return compare_services(self.before, self.after)

    @cached_property
    def access_before(self) -> AccessMap:
        return AccessMap(self.before)

    @cached_property
    def access_after(self) -> AccessMap:
        return AccessMap(self.after)

    @cached_property
    def dropped(self) -> list[str]:
        """The project's services that keep running although its file no longer has them."""
        request = self.request
        return projects.list_dropped(self.state, request.project, {*request.specs, *request.names})

    @cached_property
    def volume_owners(self) -> dict[str, str]:
        """The owner of each volume before the change."""
        return self.state.find_volume_owners()

    @cached_property
    def volume_writers(self) -> dict[str, list[ServiceEntry]]:
        """The services that write to each volume after the change."""
        writers: dict[str, list[ServiceEntry]] = {}
        for entry in self.wanted:
            for source, is_writable in entry.volumes.items():
                if is_writable:
                    writers.setdefault(source, []).append(entry)
        return writers
