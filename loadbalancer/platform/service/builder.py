"""Creates the parts of a service, and connects them."""

import random
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from loadbalancer.artifacts.folders.procfile_reader import check_procfile_hostnames
from loadbalancer.artifacts.static.manager import StaticCache
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.values.validators import parse_size
from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.fleet.core import PoolObserver, ReplicaPool
from loadbalancer.fleet.health.monitor import HealthProbe
from loadbalancer.fleet.model.backend import Backend, complete_backend
from loadbalancer.fleet.model.dependencies import ListDependencies
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.replica_set import ReplicaObserver, ReplicaSet
from loadbalancer.fleet.state.store import StateStore
from loadbalancer.platform.deploy.deployer import Deployer, DeploymentObserver
from loadbalancer.platform.deploy.new_hosts import NewHostCheck
from loadbalancer.platform.deploy.new_volumes import hold_requests
from loadbalancer.platform.deploy.preparation import VersionPreparation
from loadbalancer.platform.deploy.runner import RolloutRunner
from loadbalancer.platform.deploy.static_files import HasStaticPage, StaticFilePublisher
from loadbalancer.platform.jobs.cron import CronObserver, CronScheduler
from loadbalancer.platform.jobs.runner import Job, JobRequest, JobRunner
from loadbalancer.platform.logs.archive import LogArchive
from loadbalancer.platform.logs.job_history import JobHistory
from loadbalancer.platform.logs.reader import ReplicaLogReader
from loadbalancer.platform.logs.recorder import LogRecorder
from loadbalancer.platform.logs.service_logs import ServiceLogs
from loadbalancer.platform.service.core import Service, save_state
from loadbalancer.platform.service.startup import ServiceStartup
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.effective_config import EffectiveConfig, ResolveConfig
from loadbalancer.util.clock_and_random import WallClock, wall_time
from loadbalancer.util.interfaces import add_defaults


class ServiceObserver(ReplicaObserver, PoolObserver, DeploymentObserver, CronObserver, Protocol):
    """Observer of all events of a service, implemented by `EventRecorder`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceContext:
    """What a service needs from the load balancer around it. With the defaults, it runs alone, without a
    proxy. `ReplicaPool` describes the arguments that it shares.

    Args:
        static_cache: Where static files are stored, or None if the load balancer stores nothing on disk.
        has_static_page: Tells whether the proxy would find a page among a version's static files.
        on_config_change: Called when `Service.stored_config` has changed. If its argument is true, the proxy
            must get the new request settings before the call returns, because other code serves from now on.
        list_neighbors: Returns the running specs of the other services, by name.
        resolve_config: Makes the effective form of a stored configuration. Without it, new options take
            effect at once.
        new_hosts: Obtains the certificates for the hosts that a new version adds.
        allows_exposure: Tells whether a new version's processes may listen beyond loopback although the
            service is protected.
    """

    rng: random.Random | None = None
    wall_clock: WallClock = wall_time

    # The proxy
    demand: Callable[[], RequestDemand] = RequestDemand
    wait_for_pause_ack: Callable[[], Awaitable[None]] | None = None
    static_cache: StaticCache | None = None
    has_static_page: HasStaticPage | None = None
    on_config_change: Callable[[bool], None] = lambda _: None

    # The control plane
    list_neighbors: Callable[[], Mapping[str, ServiceSpec]] = dict
    list_dependencies: ListDependencies = list
    resolve_config: ResolveConfig | None = None
    new_hosts: NewHostCheck | None = None
    allows_exposure: Callable[[], bool] = lambda: False


def build_service(
    backend: Backend,
    probe: HealthProbe,
    observer: ServiceObserver,
    config: EffectiveConfig,
    context: ServiceContext | None = None,
    *,
    name: str = "",
) -> Service:
    """Return a service that is ready for `Service.open`.

    Args:
        config: The initial configuration.
        name: The service name, which prefixes generated hostnames. It is empty for the unnamed service.
    """
    context = context or ServiceContext()
    wall_clock = context.wall_clock
    backend = complete_backend(backend)
    add_defaults(probe, HealthProbe)

    # Some parts call back into the service, which is created last. None does so before the service opens.
    async def apply_state() -> None:
        service.apply_state()

    def follow_switch(has_other_code: bool) -> None:
        service.publish_static_files()
        context.on_config_change(has_other_code)

    def announce_instance(instance: Instance) -> None:
        for callback in service.on_instance:
            callback(instance)

    def start_job(request: JobRequest, env: Mapping[str, str] | None = None) -> Job:
        return service.start_job(request, env)

    # The observed state and the desired state share one lock.
    replica_set = ReplicaSet(observer, config.pool, name)
    store = StateStore(DesiredService(), replica_set.lock, apply_state, partial(save_state, backend))

    static_files = StaticFilePublisher(
        backend, replica_set.publisher, context.static_cache, name, context.has_static_page
    )
    rollouts = RolloutRunner(
        backend,
        replica_set,
        store,
        static_files,
        wall_clock,
        config,
        context.resolve_config,
        follow_switch,
        context.allows_exposure,
    )
    switch = rollouts.switch

    jobs = JobRunner(backend, wall_clock, replica_set.freeze_gate)
    archive = LogArchive(backend.log_folder, lambda: parse_size(switch.effective.operation.log_size))
    recorder = LogRecorder(archive, wall_clock)
    reader = ReplicaLogReader(replica_set, archive)
    job_history = JobHistory(jobs, archive, recorder)
    logs = ServiceLogs(archive, recorder, reader, job_history)

    # The job runner, the replica set and the backend call back into parts that were created after them.
    jobs.on_job.append(job_history.track)
    replica_set.gate = switch
    replica_set.observers += [recorder, rollouts]
    backend.follow_persist(lambda: switch.effective.data.persist)
    backend.follow_disposable(lambda: switch.effective.data.disposable)

    make_preparation = partial(
        VersionPreparation,
        backend,
        jobs,
        static_files,
        lambda spec: check_procfile_hostnames(name, spec, context.list_neighbors()),
        context.list_dependencies,
        context.new_hosts,
        lambda: hold_requests(service.pool),
    )
    startup = ServiceStartup(backend, replica_set, switch, jobs, make_preparation, wall_clock)
    deployer = Deployer(replica_set, store, make_preparation, rollouts, observer, wall_clock)
    cron = CronScheduler(
        replica_set,
        store,
        lambda: deployer.version,
        start_job,
        observer,
        wall_clock,
        lambda: switch.cold_start.is_undecided,
    )

    pool = ReplicaPool(
        backend,
        probe,
        observer,
        replica_set,
        store,
        deployer,
        rng=context.rng,
        demand=context.demand,
        wall_clock=wall_clock,
        wait_for_pause_ack=context.wait_for_pause_ack,
        list_dependencies=context.list_dependencies,
        on_started=announce_instance,
        list_jobs=jobs.list_instances,
    )

    service: Service = Service(
        backend, pool, startup, deployer, rollouts, static_files, jobs, cron, logs, wall_clock
    )
    return service
