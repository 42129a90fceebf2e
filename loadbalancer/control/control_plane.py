"""The leader's control plane: merges configurations into the desired state, and serves the admin API.

A load balancer creates a new control plane each time it becomes the leader, and closes it when it loses
leadership.
"""

import asyncio
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import asdict
from typing import Any, TypeVar

import structlog
from hypercorn.typing import ASGIReceiveCallable, ASGISendCallable, Scope

from loadbalancer.admin.app import AdminContext, create_admin_app
from loadbalancer.admin.auth.token_auth import AdminAuth
from loadbalancer.admin.common.service_context import bind_service, current_service
from loadbalancer.admin.routes.apply import ApplyResult, ChangeState
from loadbalancer.admin.routes.services import split_service_path
from loadbalancer.config.services import DEFAULT_SERVICE, ServiceSettings, list_restart_options
from loadbalancer.control.dependencies import observe_dependencies
from loadbalancer.control.desired_state import DesiredServices, LoadedConfig, ServiceEntry, index_by_name
from loadbalancer.control.failure_causes import ConfigFailureCause, log_config_failure
from loadbalancer.control.htpasswd_reload import reload_users
from loadbalancer.control.process_context import (
    BalancerProcessContext,
    reload_configuration,
    to_loaded_config,
)
from loadbalancer.control.service_controller import ServiceController, StartupContext
from loadbalancer.control.service_manager import ServiceManager, bind_service_name
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BackendError, LoadBalancerError, ShuttingDownError
from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.fleet.model.backend import Backend
from loadbalancer.fleet.state.changes import ChangeStage
from loadbalancer.log_codes import LogCode
from loadbalancer.proxy.message.trusted_proxies import TrustedProxies
from loadbalancer.snapshot_publisher import SnapshotPublisher
from loadbalancer.status.traffic_sampler import run_samplers
from loadbalancer.telemetry.webhook import WebhookSender
from loadbalancer.tls import manual_certificates
from loadbalancer.tls.status import CertificateState
from loadbalancer.util.clock_and_random import new_token, wall_time
from loadbalancer.util.tasks import JobGroup, get_task_result, run_supervised
from loadbalancer.util.time_slicing import yield_if_needed

log = structlog.get_logger("loadbalancer")

T = TypeVar("T")

WEBHOOK_FLUSH_SECONDS = 2.0
"""How long shutdown waits for the remaining events to be delivered to the webhook."""

STATE_SERVICE_NAME = "_plan"
"""The desired state is stored under this pseudo-service name, which is not valid for a real service."""

SHUTDOWN_MESSAGE = (
    "the load balancer is shutting down before the change is complete; the next one will continue it"
)
REPLACED_MESSAGE = "a later configuration has replaced this change; to restore it, apply it again"


class ControlPlane:
    """Manages all services and serves the admin API for as long as this load balancer is the leader (one
    leadership term).

    Call `close` after `start`, even if `start` failed.

    Args:
        node: The process-wide state, which outlives the leadership term.
        make_backend: Creates the backend that runs a service's replicas.
        standby_demand: Returns the counts of the requests that standbys send to the named service.
        role: The role that `/lb/health` reports, or "" if there is no leader election.
    """

    def __init__(
        self,
        node: BalancerProcessContext,
        make_backend: Callable[[ServiceSettings], Backend],
        role: str = "",
        *,
        standby_demand: Callable[[str], RequestDemand],
    ) -> None:
        settings, registry = node.settings, node.registry
        self._node = node
        self._make_backend = make_backend
        self._standby_demand = standby_demand
        self._stack, self._reload_subscription = AsyncExitStack(), ExitStack()
        self._apply_lock = asyncio.Lock()
        """Serializes configuration changes in order of arrival."""
        self._commands = JobGroup(LoadBalancerError)
        self._users_errors: list[str] = []
        """The errors from the last reload of the htpasswd files."""
        self._webhook: WebhookSender | None = None
        if settings.webhook is not None:
            self._webhook = WebhookSender(settings.webhook.get_secret_value(), new_token(4), wall_time)
        self._state_backend = make_backend(
            ServiceSettings(STATE_SERVICE_NAME, settings).with_global_settings(settings)
        )
        self._manager = ServiceManager(node, self._state_backend, self._create_controller)
        identify = TrustedProxies(settings.trusted_proxies).identify_for_admin
        auth = AdminAuth(settings.admin_token, identify)
        context = AdminContext(
            auth,
            self._manager.controllers,
            lambda table, check, force: self._run_to_completion(self._apply(table, check, force)),
            lambda name: self._run_to_completion(self._manager.forget(name)),
            registry.collect_metrics,
            node.certificates,
            unmatched_requests=registry.metrics.counters.unmatched_requests,
            config_errors=lambda: [
                *filter(None, [node.config_error]),
                *self._users_errors,
                *self._manager.errors,
            ],
            warnings=lambda: node.warnings,
            retired=lambda: self._desired.retired,
            describe_change=self._describe_change,
        )
        self._admin = create_admin_app(context, role, needs_token=bool(settings.admin_token))

    @property
    def _desired(self) -> DesiredServices:
        return self._manager.store.desired

    # Applying configurations

    async def _run_to_completion(self, command: Coroutine[Any, Any, T]) -> T:
        """Run an admin command in its own task and return its result, so that a client disconnect does not
        cancel the command.
        """
        task = self._commands.start(command, "configuration change")
        await asyncio.wait({task})
        if task.cancelled():
            raise ShuttingDownError(
                "this load balancer is no longer the leader; the next leader will continue the change",
                code=ErrorCode.NOT_ACTIVE,
            )
        return get_task_result(task)

    async def _apply(self, table: Mapping[str, Any], check: bool, force: bool) -> ApplyResult:
        """Apply the parsed configuration file in `table`, and return the changes and any failures.

        Args:
            check: Only report what would change.
            force: Also deploy the options that `deploy` or `rollback` have overridden.

        Raises:
            BadRequestError: The configuration is invalid. Nothing was changed.
        """
        node = self._node
        async with self._apply_lock:
            configuration = await reload_configuration(node.configuration, table)
            configuration.reject_warnings()
            loaded = await to_loaded_config(configuration)
            specs = {service.name: service.settings.service_spec() for service in configuration.services}
            fleets = {
                name: running.fleet for name, running in self._manager.controllers.items() if name in specs
            }
            drift = {
                name: fields
                for name, fleet in fleets.items()
                if (fields := await fleet.history.predict_drift(specs[name], force=force))
            }
            forced = {name: fleets[name].list_drifted_options(specs[name]) for name in fleets if force}
            changes = self._describe_changes(loaded.services, forced)
            restart_options = list_restart_options(node.configuration.settings, configuration.settings)
            unusable = manual_certificates.find_certificate_errors(configuration.settings)
            if check:
                return ApplyResult(changes, restart_options, unusable, drift=drift)
            await yield_if_needed()
            log.info(
                "configuration applied",
                code=LogCode.CONFIG_APPLIED,
                changes=changes,
                after_restart=restart_options or None,
            )
            # If this is the --config file, record it as loaded, so that the next start compares against it.
            startup_config = await node.read_config_file() if node.configuration.file else None
            is_config_file = (
                startup_config is not None
                and (await to_loaded_config(startup_config)).services == loaded.services
            )
            await self._manager.update(loaded.services, loaded if is_config_file else self._desired.given)
            self._users_errors = []
        result = ApplyResult(changes, restart_options, drift=drift)
        if await self._wait_until_applied(loaded.services, force=force):
            self._report_progress(result, loaded.services)
        else:
            result.failures.append(SHUTDOWN_MESSAGE)
        result.failures.extend(unusable)
        return result

    def _report_progress(self, result: ApplyResult, services: Sequence[ServiceEntry]) -> None:
        """Add to `result` which of the changes to `services` have failed, and which are still running."""
        controllers = self._manager.controllers
        own = index_by_name(services)
        for name in {**controllers, **own}:
            controller = controllers.get(name)
            if name in own and (
                controller is None or controller.fingerprint != own[name].compute_fingerprint()
            ):
                result.failures.append(f"{name}: {REPLACED_MESSAGE}")
            elif controller is None or (name not in own and controller.wanted):
                continue  # Another command has added the service.
            elif (status := controller.status).message:
                result.failures.append(f"{name}: {status.message}")
            elif status.stage is ChangeStage.RUNNING and (change := controller.change) is not None:
                result.running[name] = change.id
                deployment = controller.fleet.store.desired.follow("", change.deployment)
                # Clients expect a listed deployment to end as done, which a rollback need not.
                if change.deployment and deployment is not None and not deployment.is_manual_rollback:
                    result.deploying.append(name)
                    result.deployments[name] = deployment.id

    async def _describe_change(self, id: int | None) -> ChangeState:
        """Return the state of the addressed service's change `id`, or of its latest change."""
        await self._manager.cut_over()
        name = current_service().service.name
        controller = self._manager.controllers.get(name)
        if controller is None or controller.wanted is None:
            return ChangeState(id or 0, ChangeStage.FAILED, REPLACED_MESSAGE)
        change = controller.change
        if id is not None and controller.is_open and (change is None or change.id != id):
            return ChangeState(id, ChangeStage.FAILED, REPLACED_MESSAGE)
        status = controller.status
        if change is None:
            return ChangeState(id or 0, status.stage, status.message or None)
        return ChangeState(change.id, status.stage, status.message or None, change.deployment)

    async def _reload(self, loaded: LoadedConfig | None) -> None:
        """Reload the htpasswd files, and merge the `loaded` configuration, if given, into the desired state.

        A configuration that comes from a standby is ignored unless it was read later than the last merged
        one.
        """
        async with self._apply_lock:
            desired, is_local = self._desired, loaded is self._node.loaded_config
            if loaded and not is_local and loaded.read_at <= desired.given.read_at:
                return
            merged = await self._merge(desired, loaded)
            is_new_config = loaded is not None and (is_local or loaded.services != desired.given.services)
            if has_changes := is_new_config or merged.wanted != desired.wanted:
                changes = self._describe_changes(merged.wanted, {})
                log.info("configuration applied", code=LogCode.CONFIG_APPLIED, changes=changes)
            await self._manager.update(merged.wanted, merged.given)
        if has_changes:
            await self._wait_until_applied(merged.wanted)

    async def _merge(self, desired: DesiredServices, loaded: LoadedConfig | None) -> DesiredServices:
        """Return `desired` with the changes in the configuration and in the htpasswd files."""
        merged = desired.merge_config(loaded) if loaded else desired
        merged, self._users_errors = await reload_users(merged, loaded)
        for error in self._users_errors:
            log_config_failure(error, ConfigFailureCause.INVALID_USERS_FILE)
        return merged

    def _start_reload(self, loaded: LoadedConfig | None) -> bool:
        """Run `_reload` in the background. Return False if there is nothing to reload."""
        if has_work := loaded is not None or any(
            "basic_auth" in entry.files for entry in self._desired.wanted
        ):
            self._commands.start(
                self._reload(loaded), "configuration change" if loaded else "users file reload"
            )
        return has_work

    def _describe_changes(
        self, services: Sequence[ServiceEntry], forced: Mapping[str, list[str]]
    ) -> list[str]:
        unapplied = {}
        settled = []
        for name, controller in self._manager.controllers.items():
            progress = controller.get_progress(controller.fingerprint)
            stage = progress.change.stage if progress.change else None
            retried = progress.missing_fields if stage is ChangeStage.FAILED else ()
            # `comes` is how the admin API denotes an added service.
            options = [field.partition(".")[0] for field in retried] if controller.has_version else ["comes"]
            unapplied[name] = [*options, *forced.get(name, ())]
            if stage in (ChangeStage.DONE, ChangeStage.ABORTED):
                settled.append(name)
        return self._desired.describe_changes(services, unapplied, settled)

    async def _wait_until_applied(self, services: Sequence[ServiceEntry], *, force: bool = False) -> bool:
        """Wait as `ServiceManager.wait_until_applied` does. Return False if a shutdown has ended the wait."""
        shutdown = self._node.shutdown
        await shutdown.run_with_grace(self._manager.wait_until_applied(services, force=force), 0)
        if shutdown.requested.is_set():
            log_config_failure(SHUTDOWN_MESSAGE, ConfigFailureCause.SHUTDOWN)
        return not shutdown.requested.is_set()

    async def _resume(self, serving: Collection[str]) -> None:
        """Start the services from the saved desired state, merged with any configuration changes made since
        that state was saved.
        """
        node = self._node
        loaded = node.loaded_config if node.has_started else node.startup_config
        fresh = node.settings.fresh and not node.has_started
        await self._state_backend.open()
        desired = await self._retire_all() if fresh else await DesiredServices.load(self._state_backend)
        if desired is None and node.has_started:  # The previous leader ran an earlier release.
            served = (registered.service for registered in node.registry.services.values())
            services = tuple(ServiceEntry.from_service(service) for service in served if service.has_replicas)
            desired = DesiredServices(
                given=LoadedConfig(services=services), wanted=services, services=services
            )
        if desired is None and loaded is None:
            raise BackendError(node.config_error, code=ErrorCode.INVALID_OPTION)
        desired = desired or DesiredServices()
        # A standby's configuration and htpasswd files may predate the last change, and must not revert it.
        if not node.has_started:
            desired = await self._merge(desired, loaded)
        elif loaded and node.config_json and loaded.read_at > desired.given.read_at:
            desired = desired.merge_config(loaded)
        if loaded and (
            changes := DesiredServices(services=desired.wanted).describe_changes(loaded.services, {})
        ):
            log.warning(
                "resuming the applied configuration",
                code=LogCode.APPLIED_CONFIG_RESTORED,
                the_options_would_change=changes,
                remedy="to change the services, run: loadbalancer apply FILE; to discard the saved state, "
                "run: serve --fresh",
            )
        await self._manager.start(desired, StartupContext(serving, fresh))
        for name in desired.retired if fresh else ():  # Last, so that a failed start removes nothing.
            if name in self._desired.retired:
                await self._manager.forget(name)
        self._reload_subscription.enter_context(node.on_reload.subscribe(self._start_reload))
        if node.loaded_config is not loaded:  # A SIGHUP arrived in the meantime.
            self._start_reload(node.loaded_config)

    async def _retire_all(self) -> DesiredServices:
        """Return a desired state that lists every previously saved service as removed, so that `--fresh` can
        delete their stored versions.
        """
        previous = DesiredServices()
        with suppress(BackendError):  # Corrupt state is one reason to use --fresh.
            previous = await DesiredServices.load(self._state_backend) or previous
        return DesiredServices(retired=tuple(sorted({*previous.retired, *index_by_name(previous.services)})))

    # Leadership term

    @property
    def publishers(self) -> Mapping[str, SnapshotPublisher]:
        """The snapshot publisher of each service, by service name."""
        return {name: controller.fleet.publisher for name, controller in self._manager.controllers.items()}

    async def admin(self, scope: Scope, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
        """Handle an admin request (ASGI). A request for `/lb/services/NAME/X` is handled as `/lb/X` for the
        service NAME.
        """
        name, scope = split_service_path(scope, self._manager.controllers)
        controller = self._manager.controllers[name or self._manager.implicit_service]
        with bind_service_name(controller.service.name), bind_service(controller):
            await self._admin(scope, receive, send)

    async def start(self, serving: Collection[str] = ()) -> None:
        """Start the webhook sender, the traffic samplers and the services. Replicas are adopted or started,
        but this call does not wait for them to be healthy.

        Args:
            serving: The addresses of the replicas that the previous leader reported as serving.

        Raises:
            BackendError: No service can start.
        """
        node = self._node
        self._stack.enter_context(node.shutdown.on_force.subscribe(self._force_shutdown))
        if (webhook := self._webhook) is not None:
            await self._stack.enter_async_context(run_supervised(webhook.run, "webhook"))
            self._stack.push_async_callback(webhook.flush, WEBHOOK_FLUSH_SECONDS)
        self._stack.enter_context(node.certificates.subscribe(self._publish_certificate_event))
        await self._stack.enter_async_context(run_supervised(self._sample_traffic, "recorder"))
        self._stack.push_async_callback(self._state_backend.close)
        await node.shutdown.run_with_grace(
            self._run_to_completion(self._resume(serving)), node.settings.stop_timeout
        )

    def prepare_stop(self) -> None:
        """Close the event and log streams and resume paused requests in every service. Both would otherwise
        keep connections open during a graceful shutdown.
        """
        for controller in self._manager.controllers.values():
            controller.prepare_stop()

    async def stop_background(self) -> None:
        """Stop the workers and jobs while the sites still serve, unless they are to be kept."""
        if self._node.settings.on_exit != "keep":
            await self._manager.stop_background()

    async def close(self, *, lost_leadership: bool = False) -> None:
        """Stop the services, the traffic samplers and the webhook sender.

        Args:
            lost_leadership: Leave the replicas untouched, because another load balancer now manages them.

        Raises:
            BackendError: Some replicas could not be stopped.
        """
        self._reload_subscription.close()
        await self._commands.cancel()
        if lost_leadership:
            self.prepare_stop()
        try:
            await self._manager.close(
                keep=self._node.settings.on_exit == "keep", lost_leadership=lost_leadership
            )
        finally:
            await self._stack.aclose()

    async def _sample_traffic(self) -> None:
        controllers, counters = self._manager.controllers.values(), self._node.registry.metrics.counters
        await run_samplers(lambda: [controller.sampler for controller in controllers], counters)

    def _create_controller(self, entry: ServiceEntry, startup: StartupContext | None) -> ServiceController:
        controller = ServiceController(
            entry,
            startup,
            self._node,
            self._make_backend,
            self._standby_demand,
            lambda: self._manager.list_neighbors(entry.name),
            lambda: self._manager.cut_over(force=True),
            lambda: observe_dependencies(self._manager.controllers, entry.name),
        )
        if (webhook := self._webhook) is not None:
            service = {} if entry.name == DEFAULT_SERVICE else {"service": entry.name}
            controller.events.sinks.append(lambda event: webhook.publish({**service, **event}))
        return controller

    def _publish_certificate_event(self, certificate: CertificateState) -> None:
        """Publish a certificate event to `/lb/events` and the webhook."""
        if controller := self._manager.controllers.get(self._node.registry.primary.service.name):
            controller.events.publish({"event": "certificate", **asdict(certificate)})

    def _force_shutdown(self) -> None:
        for controller in self._manager.controllers.values():
            controller.fleet.force_shutdown()
