"""Manages the replicas of one service while this load balancer is the leader."""

import asyncio
import math
import random
from collections.abc import Callable, Collection, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace

import structlog

from loadbalancer.config.access_controls import is_stricter, replace_access, select_access
from loadbalancer.config.global_options import GlobalOptions
from loadbalancer.config.option_types import parse_weights
from loadbalancer.config.service_options import ServiceOptions
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.services import DEFAULT_SERVICE, ServiceSettings
from loadbalancer.config.settings import Settings
from loadbalancer.control.desired_state import ServiceEntry
from loadbalancer.control.failure_causes import ConfigFailureCause, log_config_failure
from loadbalancer.control.process_context import BalancerProcessContext
from loadbalancer.control.route_cutover import ServiceProgress
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import EngineUnavailableError, LoadBalancerError
from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.fleet.event_recorder import EventRecorder
from loadbalancer.fleet.fleet import Fleet
from loadbalancer.fleet.health.probe import HeartbeatConfig
from loadbalancer.fleet.health.probe_http2 import MultiProtocolProber
from loadbalancer.fleet.member_list_announcer import MemberListAnnouncer, MemberListClient
from loadbalancer.fleet.model.autoscale_policy import AutoscaleOptions
from loadbalancer.fleet.model.backend import Backend
from loadbalancer.fleet.model.options import FleetOptions
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_set import FleetPhase
from loadbalancer.fleet.model.shared_secret import FleetToken
from loadbalancer.fleet.model.timing import FleetTiming
from loadbalancer.fleet.pause import ResumeCause
from loadbalancer.fleet.state.config_merge import diff_options
from loadbalancer.fleet.state.desired import RollbackCause
from loadbalancer.log_codes import LogCode
from loadbalancer.proxy.services.registry import make_snapshot_factory
from loadbalancer.routing.ring import capacity, preset_of
from loadbalancer.status.traffic_sampler import TrafficSampler
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.util.backoff import backoff_delays
from loadbalancer.util.clock_and_random import wall_time

INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 1.0, 60.0
"""The limits of the exponential backoff between retries of a failed reconciliation step."""

_POSSIBLY_TRANSIENT_CODES = (
    ErrorCode.ENGINE_UNAVAILABLE,
    ErrorCode.IMAGE_PULL_FAILED,
    ErrorCode.PRE_DEPLOY_FAILED,
)

log = structlog.get_logger("loadbalancer")


@dataclass(frozen=True, slots=True)
class StartupContext:
    """The arguments for `Fleet.open` of the services that already exist when this load balancer becomes the
    leader.

    Args:
        serving: The addresses of the replicas that the previous leader had in rotation.
        is_fresh: Whether to discard the saved state (`--fresh`).
    """

    serving: Collection[str] = ()
    is_fresh: bool = False


class ServiceController:
    """Owns one service's fleet, and applies option changes to that fleet.

    Args:
        entry: The service, with the options that were last active.
        startup: None unless the service already existed when this load balancer became the leader.
        node: The process-wide state, which outlives the leadership term.
        make_backend: Creates the backend that runs the replicas.
        standby_demand: Returns the counts of the requests that standbys send to the named service.
    """

    def __init__(
        self,
        entry: ServiceEntry,
        startup: StartupContext | None,
        node: BalancerProcessContext,
        make_backend: Callable[[ServiceSettings], Backend],
        standby_demand: Callable[[str], RequestDemand],
        list_neighbors: Callable[[], Mapping[str, ServiceSpec]],
    ) -> None:
        self.active = entry
        """The entry whose routes and access controls the proxy enforces."""
        self.wanted: ServiceEntry | None = None
        """The entry that the service should reach, or None if the configuration no longer has the service."""
        self._accepted = entry
        """The entry whose options the fleet last accepted. `compute_cutover` makes these options active."""
        self._startup, self._node = startup, node
        service = _resolve_service(entry, node.settings)
        self._registered = node.registry.get_or_create(service)
        metrics = self._registered.metrics
        self._backend = backend = make_backend(service)
        self.failure: LoadBalancerError | None = None
        """The error of the last attempt to start, reconfigure or remove the service, or None if that attempt
        succeeded.
        """
        self._retry_at = math.inf
        """The event loop time of the next automatic retry, or infinity if none is scheduled."""
        self._backoff = backoff_delays(INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
        self._is_applying = False
        """Whether `apply` is running. The fleet may then have new options, but no deployment for them yet."""
        self._logged_error = ""
        self._is_new = startup is None
        """Whether a configuration change added this service, and it has not served yet."""
        self._failed_spec: ServiceSpec | None = None
        """The spec that the last `apply` failed to roll out. Once `deploy` supplies it, `apply` reruns."""
        self._rollout_id = 0
        """The ID of the deployment that rolls out the current options, or 0 if there is none."""
        self._token = FleetToken()
        self._announcer_stack = AsyncExitStack()
        self._announcer_options = "", 0.0
        """The URL path and the timeout with which the running `MemberListAnnouncer` sends the member list to
        replicas.
        """
        self.events = EventStream()
        """The lifecycle events of the replicas."""
        self._prober = MultiProtocolProber(_build_health_check(service.settings))
        self.fleet = Fleet(
            backend,
            self._prober,
            EventRecorder(self.events, metrics),
            build_fleet_options(service.settings, node.rng),
            rng=node.rng,
            demand=lambda: _add_demands(
                standby_demand(entry.name), RequestDemand(metrics.in_flight, metrics.response_count)
            ),
            name="" if service.name == DEFAULT_SERVICE else service.name,
            wait_for_pause_ack=node.registry.wait_for_pause_ack,
            static_cache=node.static_cache,
            list_neighbors=list_neighbors,
        )
        self.fleet.publisher.on_change.append(self._on_snapshot)
        self.fleet.replica_set.on_change.append(self._on_replica_change)
        metrics.attach_fleet(self.fleet)
        self.sampler = TrafficSampler(self.fleet, metrics)

    # Observed state

    @property
    def service(self) -> ServiceSettings:
        """The options and routes with which the proxy serves the service."""
        return self._registered.service

    @property
    def awaits_route(self) -> bool:
        """Whether the service still lacks some of its configured routes."""
        return self.wanted is not None and not self.active.has_routes_of(self.wanted)

    @property
    def is_leaving(self) -> bool:
        """Whether the service is to be removed: it has left the configuration, and has no routes left."""
        return self.wanted is None and not self.active.routes

    @property
    def has_inactive_options(self) -> bool:
        """Whether the fleet has accepted options that the desired state does not record as active yet."""
        return self._accepted.options != self.active.options

    @property
    def is_open(self) -> bool:
        """Whether the service has started."""
        return self.fleet.replica_set.phase is FleetPhase.OPEN

    @property
    def has_version(self) -> bool:
        """Whether the service has started and is not waiting for its first version."""
        return self.is_open and bool(self.fleet.store.desired.current)

    @property
    def runs_sample(self) -> bool:
        """Whether the service runs the default program, because nobody has configured or deployed one."""
        spec = self.fleet.deployer.version.spec
        has_own_image = spec.image not in ("", Settings.model_fields["image"].default)
        return not (
            has_own_image or spec.command or spec.files or spec.upstream or spec.static or spec.procfile
        )

    @property
    def progress(self) -> ServiceProgress | None:
        """The service's progress in applying its configuration, or None if the service has no version yet."""
        if not self.has_version:
            return None
        is_deployed = not self.fleet.deployer.pending_options and not self._is_rolled_back
        return ServiceProgress(self._accepted.options, is_deployed, self._is_serving)

    @property
    def is_deploying_options(self) -> bool:
        """Whether a deployment caused by changed options is in progress."""
        deployer = self.fleet.deployer
        if not deployer.is_running:
            return False
        last = deployer.describe()
        if last.cause == RollbackCause.MANUAL:  # It reuses the ID of the deployment that it reverses.
            return bool(deployer.pending_options) and last.id == self._rollout_id
        return bool(deployer.pending_options) or last.id == self._rollout_id

    @property
    def unapplied_options(self) -> list[str]:
        """The names of the options that failed to roll out.

        If the service has no version yet, the value is `["comes"]`, which is how the admin API denotes an
        added service.
        """
        if not self.has_version:
            return ["comes"]
        return [] if self.fleet.deployer.is_running else self.fleet.deployer.pending_options

    @property
    def is_settled(self) -> bool:
        """Whether the service has nothing left to do: it has the wanted options and routes, no step needs
        a retry, and a newly added service has begun to serve.
        """
        needs_retry = self.failure or self.unapplied_options or self.fleet.deployer.has_undeployed_options
        has_options = self.wanted is None or self._accepted.options == self.wanted.options
        return has_options and not (needs_retry or self._is_awaited)

    @property
    def is_pending(self) -> bool:
        """Whether a configuration change must keep waiting until this service serves with its new options, or
        fails.
        """
        if not self.is_open or not self._is_awaited or self.diagnose():
            return False
        return not self._is_serving or self.is_deploying_options

    @property
    def is_due(self) -> bool:
        """Whether the service manager should now retry a failed step, or remove the service."""
        if self._failed_spec is not None and self._is_applied(self._failed_spec):
            return True
        if self._retry_at == math.inf:
            return self.is_leaving
        return asyncio.get_running_loop().time() >= self._retry_at

    def diagnose(self) -> tuple[ConfigFailureCause, str] | None:
        """Return why the service could not apply its configuration, as (cause, message), or None if nothing
        has failed.
        """
        if self.failure is not None:
            has_new_access = self.has_version and self.active.access != select_access(self._accepted.options)
            note = "; the new access controls are active nevertheless" if has_new_access else ""
            return ConfigFailureCause.SERVICE_FAILED, f"{self.failure}{note}"
        if not self.is_open or self._is_applying or self.is_deploying_options:
            return None
        unapplied = self.unapplied_options if self.has_version or not self.fleet.deployer.is_running else []
        if unapplied or (self.awaits_route and self._is_rolled_back):
            record = self.fleet.store.desired.find_deployment(lambda record: record.is_config)
            last = self.fleet.deployer.describe(record)
            if self.awaits_route:
                message = f"keeps its old route, because its new version is {last.state}: {last.reason}"
                return ConfigFailureCause.ADDRESS_KEPT, message
            return (
                ConfigFailureCause.ROLLED_BACK,
                f"deployment {last.id}: {last.state}, so the change to {', '.join(unapplied)} was not "
                f"applied: {last.reason}",
            )
        replica_set = self.fleet.replica_set
        if self._is_awaited and not self._is_serving:
            have_all_failed = all(
                replica.failure or replica.serving_instance for replica in replica_set.members()
            )
            if failed := [worker for worker in self._starting_workers if worker.failure]:
                return ConfigFailureCause.NO_HEALTHY_REPLICA, str(failed[0].failure)
            if have_all_failed and not self._starting_workers:
                return (
                    ConfigFailureCause.NO_HEALTHY_REPLICA,
                    replica_set.problem or "no replica is accepting requests",
                )
        return None

    def log_new_failure(self) -> None:
        """Log why the service could not apply its configuration, unless it logged the same error last."""
        cause, error = self.diagnose() or (None, "")
        if cause is not None and error != self._logged_error:
            log_config_failure(f"{self.active.name}: {error}", cause)
        self._logged_error = error

    def _is_applied(self, spec: ServiceSpec) -> bool:
        return self.has_version and self.fleet.store.desired.applied == spec

    @property
    def _is_awaited(self) -> bool:
        """Whether a configuration change waits for this service, because it is new or lacks a route."""
        return self._is_new or self.awaits_route

    @property
    def _is_serving(self) -> bool:
        is_web_up = bool(self.fleet.snapshot.upstreams) or self.fleet.snapshot.busy or not self.fleet.size
        return is_web_up and not self._starting_workers

    @property
    def _starting_workers(self) -> list[Replica]:
        """The workers that a newly added service still waits for."""
        workers = self.fleet.replica_set.workers if self._is_new else ()
        return [worker for worker in workers if worker.is_member and worker.serving_instance is None]

    @property
    def _is_rolled_back(self) -> bool:
        last = self.fleet.store.desired.latest
        is_reversed = last is not None and last.id == self._rollout_id and last.reason is not None
        return is_reversed or self._keeps_access_control_after_abort

    @property
    def _keeps_access_control_after_abort(self) -> bool:
        """Whether an access control that the file removed is still enforced, because a user aborted that
        deployment. The change counts as applied, so no later `apply` or start deploys it.
        """
        desired, enforced = self.fleet.store.desired, self.active.access
        if not (is_stricter(enforced, self.active.options) and is_stricter(enforced, self._accepted.options)):
            return False
        if desired.aborted_config_change is None or desired.applied is None:
            return False
        return bool(diff_options(desired.current_version.spec, desired.applied))

    def _on_snapshot(self) -> None:
        self._is_new = self._is_new and not (self.has_version and self._is_serving)

    def _on_replica_change(self) -> None:
        if self._is_new and self.fleet.replica_set.workers:  # Workers publish no snapshot.
            self._on_snapshot()

    # Reconciliation steps

    async def apply(self, *, force: bool = False) -> None:
        """Start the service with the wanted options, or switch the running service to those options. A
        service that is no longer wanted keeps its active options.

        If that fails, the old options stay in effect, and the error is stored in `failure` instead of being
        raised.
        """
        entry, deployer = self.wanted or self.active, self.fleet.deployer
        settings = _resolve_service(entry, self._node.settings).settings
        options, previous_id = build_fleet_options(settings, self._node.rng), deployer.describe().id
        await self._configure_components(settings)
        self._failed_spec, self._is_applying = None, True
        try:
            if self.is_open:
                await self.fleet.configure(options, force=force)
            else:
                await self._open(options)
                previous_id = deployer.describe().id
        except LoadBalancerError as error:
            if self.is_open and not self._is_applied(options.service):
                self._failed_spec = options.service
            if self.has_version or not self.is_open:
                await self._configure_components(
                    _resolve_service(self._accepted, self._node.settings).settings
                )
            # No user is present to retry a failed startup. A failed migration during `apply` is left to the
            # user.
            is_unattended = self._startup is not None and not self.has_version
            self.record_result(error, should_retry=is_unattended or isinstance(error, EngineUnavailableError))
            return
        finally:
            self._is_applying = False
        self._accepted = entry
        latest = deployer.describe()
        # Options that need no deployment of their own may depend on one that is rolling forward.
        is_forced = force and bool(
            diff_options(self.fleet.store.desired.current_version.spec, options.service)
        )
        is_continued = latest.cause is None and (
            self.is_deploying_options or (is_forced and deployer.is_running)
        )
        self._rollout_id = latest.id if latest.id != previous_id or is_continued else 0
        self.record_result(None)

    def record_result(self, error: LoadBalancerError | None, *, should_retry: bool = False) -> None:
        """Store the outcome of an attempt to start, reconfigure or remove the service. If there is an `error`
        and `should_retry` is set, schedule a retry with exponential backoff.
        """
        self.failure, self._retry_at = error, math.inf
        if error is None:
            self._backoff = backoff_delays(INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
        elif should_retry:
            self._retry_at = asyncio.get_running_loop().time() + next(self._backoff)

    def inherit_state(self, retired: "ServiceController") -> None:
        """Continue the work of a closed controller of the same service, without resetting its backoff or
        logging its error again.
        """
        self.wanted, self._backoff, self._logged_error = (
            retired.wanted,
            retired._backoff,
            retired._logged_error,
        )

    def attach_publisher(self) -> None:
        """Make the proxy use this fleet's routing snapshots for the service's requests."""
        self._registered.switch.select(self.fleet.publisher)
        if self.is_open and not self.fleet.size:  # Replace a previous fleet's last snapshot.
            self.fleet.replica_set.publish()

    async def retire(self, *, forget: bool = False) -> bool:
        """Remove the service's replicas, and close the controller. Return whether the version history was
        kept. See `Fleet.retire`.
        """
        self.prepare_stop()
        try:
            return await self.fleet.retire(forget=forget)
        finally:
            await self.close()

    async def _open(self, options: FleetOptions) -> None:
        startup = self._startup or StartupContext()
        # A load balancer must not start if none of its services can, so the first attempt does not wait.
        # Nor does a failure that may be transient, because nobody is present to try again.
        is_permanent = self.failure is not None and self.failure.code not in _POSSIBLY_TRANSIENT_CODES
        may_wait = self._startup is None or is_permanent
        if failure := await self.fleet.open(
            startup.serving, options, fresh=startup.is_fresh, may_wait=may_wait
        ):
            raise failure

    def prepare_stop(self) -> None:
        """Close the event and log streams, stop the commands of `run` and resume paused requests. All would
        otherwise keep connections open during a graceful shutdown.
        """
        self.events.close()
        self.fleet.log_reader.close()
        self.fleet.jobs.cancel_runs()
        self.fleet.pause_controller.resume("the load balancer stops", ResumeCause.SHUTDOWN)

    async def close(self, *, keep: bool = False, lost_leadership: bool = False) -> None:
        """Close the fleet and stop sending member lists. This also works if the service never started. See
        `Fleet.close` for the arguments.
        """
        try:
            await self.fleet.close(keep=keep, lost_leadership=lost_leadership)
        finally:
            await self._announcer_stack.aclose()

    async def _configure_components(self, settings: ServiceOptions) -> None:
        """Apply `settings` to the heartbeat prober and the backend. Start, restart or stop sending member
        lists, according to `--members-path`.
        """
        self._prober.configure(_build_health_check(settings))
        self._backend.token = self._token if settings.members_path else None
        self._backend.grace = settings.stop_timeout
        path, timeout = settings.members_path, settings.heartbeat_timeout
        if (path, timeout) == self._announcer_options:
            return
        self._announcer_options = path, timeout
        await self._announcer_stack.aclose()
        if path:
            replica_set = self.fleet.replica_set
            client = MemberListClient(path, self._token, timeout)
            self._announcer_stack.push_async_callback(client.close)
            # Starting at the time in ms keeps versions increasing across restarts, because a change takes
            # longer than 1 ms.
            announcer = MemberListAnnouncer(
                client.send, replica_set.list_peers, int(wall_time() * 1000), self._node.rng
            )
            replica_set.on_change.append(announcer.notify_changed)
            announcer.start()
            self._announcer_stack.callback(replica_set.on_change.remove, announcer.notify_changed)
            self._announcer_stack.push_async_callback(announcer.close)


def build_active_service(entry: ServiceEntry, global_settings: GlobalOptions) -> ServiceSettings:
    """Return what the proxy needs to serve `entry`: its routes, and its options with the access controls that
    are in effect.
    """
    enforced = entry.with_options(replace_access(entry.options, entry.access), entry.access)
    return _resolve_service(enforced, global_settings)


def build_fleet_options(settings: Settings, rng: random.Random) -> FleetOptions:
    return FleetOptions(
        make_snapshot_factory(settings, rng),
        service=settings.service_spec(),
        replicas=len(settings.upstream) or settings.replicas,
        capacity=_get_capacity(settings),
        timing=_build_timing(settings),
        weights=parse_weights(settings.weights),
        scaling=_build_autoscale_options(settings),
        before=settings.before or "",
        build_command=settings.build_command or "",
        release_command=settings.release_command or "",
        keep_versions=settings.keep_versions,
        request_headers=settings.request_header,
        copies_state=bool(settings.members_path),
        start_first=settings.start_first_types,
    )


def _resolve_service(entry: ServiceEntry, global_settings: GlobalOptions) -> ServiceSettings:
    """Build a service's settings, falling back to the default ring if the stored one fails to load.

    The desired state stores a custom ring's source code, but not the modules that it imports.
    """
    service = entry.build_service(global_settings)
    try:
        preset_of(service.settings.ring)
    except ValueError as error:
        hint = "the default ring is used instead; fix the file and apply it again"
        log.error(
            "cannot load the saved ring",
            code=LogCode.STORED_RING_FAILED,
            service=entry.name,
            reason=str(error),
            remedy=hint,
        )
        return replace(service, settings=service.settings.model_copy(update={"ring": "default"}))
    return service


def _add_demands(first: RequestDemand, second: RequestDemand) -> RequestDemand:
    return RequestDemand(first.in_flight + second.in_flight, first.completed + second.completed)


def _build_health_check(settings: ServiceOptions) -> HeartbeatConfig:
    """Return the default heartbeat settings, which apply to versions that define none of their own. See
    `HeartbeatConfig.for_spec`.
    """
    return HeartbeatConfig(settings.heartbeat_path, settings.heartbeat_timeout)


def _build_timing(settings: ServiceOptions) -> FleetTiming:
    return FleetTiming(
        interval=settings.heartbeat_interval,
        max_fail_count=settings.max_fail_count,
        start=settings.start_timeout,
        before=settings.before_timeout,
        drain=settings.drain_timeout,
        stop=settings.stop_timeout,
        eject_after=settings.eject_after,
        eject=settings.eject_time,
        slow_start=settings.slow_start,
        skew=settings.skew_window,
        response=settings.response_timeout,
    )


def _build_autoscale_options(settings: ServiceOptions) -> AutoscaleOptions | None:
    """Return the autoscaling options, or None if autoscaling is disabled."""
    if not settings.target_concurrency:
        return None
    return AutoscaleOptions(
        target=settings.target_concurrency,
        min_replicas=settings.min_replicas,
        max_replicas=_get_capacity(settings),
        window=settings.scale_window,
        panic_window=settings.panic_window,
        sleep_after=settings.sleep_after,
    )


def _get_capacity(settings: ServiceOptions) -> int:
    """Return the maximum replica count: `--max-replicas`, or the capacity of the consistent hash ring if the
    service uses one and it is smaller.
    """
    if settings.policy != "consistent-hash":
        return settings.max_replicas
    return min(settings.max_replicas, capacity(settings.ring))
