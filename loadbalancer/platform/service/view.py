"""The read-only interface of a fleet.

Code that only reports on a service takes a `FleetView`, so the type checker keeps it from giving commands.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager

from loadbalancer.api.jobs import CronJobView
from loadbalancer.api.replicas import FleetState, ProcessTypeState, ResourceUsage, ScalingState
from loadbalancer.config.service_spec import WEB, ServiceSpec, ServiceVersion, get_spec
from loadbalancer.fleet.api_views import DeploymentState, describe_fleet, describe_processes
from loadbalancer.fleet.autoscaler import Autoscaler
from loadbalancer.fleet.model.backend import Backend
from loadbalancer.fleet.model.options import FleetOptions, ServiceConfig
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_set import FleetPhase, ReplicaObserver, ReplicaSet
from loadbalancer.fleet.pause import PauseController
from loadbalancer.fleet.replica_count import ReplicaCountUpdater
from loadbalancer.fleet.replica_manager import ReplicaManager
from loadbalancer.fleet.resource_usage import ResourceSampler
from loadbalancer.fleet.rules.exit_reasons import strip_log_tail
from loadbalancer.fleet.rules.member_list_delivery import MemberListEntry
from loadbalancer.fleet.state.store import StateStore
from loadbalancer.platform.deploy.deployer import Deployer
from loadbalancer.platform.deploy.history import VersionHistory
from loadbalancer.platform.deploy.runner import RolloutRunner
from loadbalancer.platform.jobs.cron import CronScheduler
from loadbalancer.platform.jobs.runner import JobRunner
from loadbalancer.platform.logs.job_history import JobHistory
from loadbalancer.platform.logs.reader import ReplicaLogReader
from loadbalancer.platform.service.startup import FleetStartup
from loadbalancer.platform.state.desired import Deployment, DesiredFleet
from loadbalancer.routing.snapshot import Snapshot


class FleetView:
    """The queries of a `Fleet`, which inherits from this class and creates the components that it reads."""

    name: str
    history: VersionHistory
    log_reader: ReplicaLogReader
    job_history: JobHistory
    _backend: Backend
    _replica_set: ReplicaSet
    _replica_manager: ReplicaManager[DesiredFleet]
    _store: StateStore[DesiredFleet]
    _startup: FleetStartup
    _deployer: Deployer
    _rollouts: RolloutRunner
    _replica_count: ReplicaCountUpdater[DesiredFleet]
    _autoscaler: Autoscaler
    _pause_controller: PauseController[DesiredFleet]
    _jobs: JobRunner
    _cron: CronScheduler
    _resources: ResourceSampler

    # The service

    @property
    def phase(self) -> FleetPhase:
        return self._replica_set.phase

    @property
    def options(self) -> FleetOptions:
        """The options that are in effect."""
        return self._replica_set.options

    @property
    def config(self) -> ServiceConfig:
        """The live version's request settings, and the options of operation of the last successful change."""
        return self._rollouts.switch.config

    @property
    def desired(self) -> DesiredFleet:
        """The desired state that is in effect."""
        return self._store.desired

    @property
    def snapshot(self) -> Snapshot:
        """The current routing snapshot. The proxy reads this property for each request."""
        return self._replica_set.publisher.snapshot

    @property
    def problem(self) -> str:
        """A message that says why the fleet cannot start replicas or has none in rotation, or "" if there is
        no known problem.
        """
        if self._replica_set.phase is FleetPhase.OPENING or self.version is None:
            return strip_log_tail(self.version_problem)
        return self._backend.problem or self._replica_set.problem

    @property
    def version_problem(self) -> str:
        """Why the service has no version, with the last output of a first deployment that has failed."""
        return self._startup.describe_problem(self.desired)

    @property
    def size(self) -> int:
        """The desired number of replicas."""
        return self._replica_set.size

    @property
    def remaining_pause_seconds(self) -> float:
        """Seconds until the pause ends, or 0 if requests are not paused."""
        return self._pause_controller.remaining_seconds

    @property
    def configured_spec(self) -> ServiceSpec:
        """The service spec from the most recent configuration, even if it could not be deployed."""
        change = self.desired.change
        return change.spec if change else self._rollouts.switch.requested.service

    @property
    def is_asleep(self) -> bool:
        """Whether requests wait for a replica to start, as they do after scaling to zero."""
        return self._replica_set.publisher.asleep

    @property
    def storage_problem(self) -> str:
        """Why the desired state could not be saved, or "" if the last attempt succeeded."""
        return self._store.problem

    def check_open(self) -> None:
        """Raise `ConflictError` before the fleet has started, and `ShuttingDownError` during a shutdown."""
        self._replica_set.check_open()

    def check_process(self, process: str) -> None:
        """Raise `BadRequestError` unless the service runs a process type of that name."""
        self._replica_manager.check_process(process)

    # Replicas

    async def members(self) -> list[str]:
        """Return the hostnames for `/rep`, sorted by ring number, after the changes that came earlier."""
        async with self._replica_set.lock.read():
            return [replica.hostname for replica in self.web_members]

    @property
    def web_replicas(self) -> Sequence[Replica]:
        """The replicas of the web process, including those that are being added or removed."""
        return self._replica_set.replicas

    @property
    def workers(self) -> Sequence[Replica]:
        """The replicas of all other process types."""
        return self._replica_set.workers

    @property
    def all_replicas(self) -> Sequence[Replica]:
        return self._replica_set.all_replicas

    @property
    def web_members(self) -> Sequence[Replica]:
        """The web replicas that count towards `size`, sorted by ring number."""
        return self._replica_set.members()

    @property
    def all_members(self) -> Sequence[Replica]:
        """The members of all process types, starting with `web`."""
        return self._replica_set.all_members()

    @property
    def replica_problem(self) -> str:
        """Why no replica is in rotation, or "" if one is or if none has failed."""
        return self._replica_set.problem

    async def describe(self) -> FleetState:
        """Return the state of every replica, including those that are being added or removed."""
        async with self._replica_set.lock.read():
            return describe_fleet(self._replica_set)

    def describe_processes(self) -> list[ProcessTypeState]:
        """Return the state of every process type and of its replicas, starting with `web`."""
        return describe_processes(self._replica_set, self._deployer.process_versions)

    def count_workers(self) -> list[tuple[str, int, int]]:
        """Return (name, healthy workers, desired workers) for each process type other than `web`."""
        processes = self.describe_processes() if self._replica_set.workers else ()
        return [(row["name"], row["up"], row["desired"]) for row in processes if row["name"] != WEB]

    def count_by_state(self) -> dict[str, int]:
        return self._replica_set.count_by_state()

    def count_in_flight(self) -> dict[str, int]:
        """Return the number of in-flight requests by hostname."""
        return self._replica_set.count_in_flight()

    def list_versions(self) -> list[tuple[str, int, str]]:
        """Return (hostname, version number, image) for each web replica."""
        return self._replica_set.list_versions()

    def list_peers(self) -> list[MemberListEntry]:
        """Return the member list that is sent to replicas."""
        return self._replica_set.list_peers()

    def describe_scaling(self) -> ScalingState:
        return self._autoscaler.describe()

    async def measure_usage(self) -> dict[str, ResourceUsage]:
        """Return the memory and CPU usage by hostname. A replica is left out if its usage is unknown."""
        return await self._resources.get_usage()

    # Versions

    @property
    def version(self) -> ServiceVersion | None:
        """The version that newly added replicas get, or None before the first one is rolled out."""
        return self._deployer.version

    @property
    def running_spec(self) -> ServiceSpec:
        """The spec of `version`, or the defaults if there is none."""
        return get_spec(self.version)

    @property
    def process_types(self) -> Collection[str]:
        """The process types that should run now."""
        return self._deployer.process_versions.keys()

    @property
    def is_deploying(self) -> bool:
        """Whether a deployment is in progress, including its preparation."""
        return self._deployer.is_running

    @property
    def is_replacing_replicas(self) -> bool:
        """Whether a deployment is in progress that does more than change the request settings."""
        run = self._rollouts.run
        return self._deployer.is_preparing or (run is not None and not run.state_machine.is_settings_only)

    @property
    def is_rollout_prepared(self) -> bool:
        """Whether the running deployment could take over its new routes now, or has done so."""
        return self._rollouts.is_prepared

    @property
    def is_rollout_complete(self) -> bool:
        """Whether the running deployment has replaced every replica."""
        run = self._rollouts.run
        return run is not None and run.state_machine.is_complete and run.state_machine.is_rolling_forward

    @property
    def is_waiting_for_group(self) -> bool:
        """Whether the running deployment cannot continue before another service has got further."""
        return self._rollouts.is_waiting_for_group

    @property
    def is_count_pending(self) -> bool:
        """Whether the configured replica count has yet to be applied."""
        return self._replica_count.is_pending

    def describe_deployment(self, record: Deployment | None = None) -> DeploymentState:
        """Return the state of the deployment `record`, by default the latest one."""
        return self._deployer.describe(record)

    async def find_drift(self, max_age: float = 0.0) -> list[str]:
        """Return the names of the fields in which the current version differs from the configuration.
        See `VersionHistory.find_drift`.
        """
        version = self.desired.current_version
        is_project = bool(self._replica_set.options.project)
        fields = await self.history.find_drift(
            version, self.configured_spec, max_age, keeps_variables=is_project
        )

        desired = self.desired
        if version is None or desired.change is None:
            return fields
        keys = desired.get_settings(version.number).diff(desired.change.config.settings)
        return list(dict.fromkeys((*keys, *fields)))

    # Jobs

    @property
    def can_attach(self) -> bool:
        """See `Backend.can_attach`."""
        return self._jobs.can_attach

    @property
    def unadoptable_job_ids(self) -> list[str]:
        """The running jobs that would be stopped if another load balancer took over."""
        return [job.id for job in self._jobs.unadoptable]

    def describe_cron(self) -> list[CronJobView]:
        return self._cron.describe()

    def list_cron_gauges(self) -> list[tuple[str, bool, float]]:
        """Return each job's name, whether it has a problem, and the Unix time of its last success or 0."""
        return self._cron.list_gauges()

    # Notifications

    @property
    def revision(self) -> object:
        """An opaque value that differs after every change to a replica or an instance."""
        return self._replica_set.changed

    def add_observer(self, observer: ReplicaObserver) -> None:
        self._replica_set.observers.append(observer)

    def add_snapshot_observer(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` after each routing snapshot is published."""
        self._replica_set.publisher.on_change.append(on_change)

    @contextmanager
    def watch(self, on_change: Callable[[], None]) -> Iterator[None]:
        """Call `on_change` after every change to a replica or an instance, until the context ends."""
        self._replica_set.on_change.append(on_change)
        try:
            yield
        finally:
            self._replica_set.on_change.remove(on_change)
