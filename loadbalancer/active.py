"""The active load balancer: keeps the replicas of all services running, and answers the admin paths.

A load balancer that takes over makes this anew, and one that is deposed gives it up.
"""

import asyncio
import random
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass, field
from typing import Any

import structlog
from hypercorn.typing import ASGIReceiveCallable, ASGISendCallable, Scope

from loadbalancer.admin.application import Whole
from loadbalancer.admin.applying import Applied
from loadbalancer.admin.guard import Guard
from loadbalancer.admin.recorder import record_without_end
from loadbalancer.admin.services import split
from loadbalancer.certificates.overview import Certificates
from loadbalancer.certificates.standing import CertificateState
from loadbalancer.configuration import (
    DEFAULT,
    Change,
    Configuration,
    ServiceSettings,
    changes,
    conflict,
    differing,
)
from loadbalancer.directory import Directory, Served
from loadbalancer.errors import BackendError, BadRequestError, LoadBalancerError
from loadbalancer.fleet.backends.base import Backend
from loadbalancer.fleet.deployment import Stage
from loadbalancer.fleet.scaler import Demand
from loadbalancer.fleet.token import FleetToken
from loadbalancer.keeper import Keeper
from loadbalancer.proxy.forwarding import TrustedProxies
from loadbalancer.publication import Publication
from loadbalancer.settings import SHARED, Settings
from loadbalancer.shutdown import Shutdown
from loadbalancer.surroundings import new_token, wall_time
from loadbalancer.tasks import Jobs, Service, result_of
from loadbalancer.telemetry.webhook import Webhook

log = structlog.get_logger("loadbalancer")

WEBHOOK_PATIENCE = 2.0
"""Seconds at the end for the last events to reach the webhook."""


@dataclass
class Common:
    """What a load balancer has in every role.

    Args:
        configuration: The options that it was started with.
        settings: Those of the load balancer as a whole.
        directory: The services.
        shutdown: Tells when to stop, and when to hurry.
        rng: Source of names, of random choices and of jitter.
        others: Returns the requests that other load balancers send to the replicas of a service, for scaling.
        certificates: The certificates for HTTPS.
    """

    configuration: Configuration
    settings: Settings
    directory: Directory
    shutdown: Shutdown
    rng: random.Random
    others: Callable[[str], Demand] = lambda service: Demand()
    certificates: Certificates = field(default_factory=Certificates)

    def follow_file(self) -> None:
        """Serve the services that the file of options has now, while another load balancer keeps them."""
        try:
            wanted = self.configuration.read(None)
        except BadRequestError as error:
            log.error("options not applied", reason=str(error))
        else:
            self.directory.follow([service.within(self.settings) for service in wanted.services])


class Active:
    """The active load balancer. `begin` comes first, and `end` last, whether `begin` has succeeded or not.

    Args:
        common: What it has in every role.
        make_backend: Makes what runs the replicas of a service, with the token that they get; None: none.
        role: The role that `/lb/health` shows; empty: there are no others that could have it.
    """

    def __init__(
        self,
        common: Common,
        make_backend: Callable[[ServiceSettings, FleetToken | None], Backend],
        role: str = "",
    ) -> None:
        settings = common.settings
        self._common = common
        self._make_backend = make_backend
        self._role = role
        identify = TrustedProxies(settings.trusted_proxies).identify_for_admin
        self._stack = AsyncExitStack()
        self._applying = asyncio.Lock()
        self._applications = Jobs()
        self._readings = Jobs()
        self._webhook: Webhook | None = None
        self._unfinished: set[Keeper] = set()
        """The keepers, also those that come and go."""
        if settings.webhook is not None:
            self._webhook = Webhook(settings.webhook.get_secret_value(), new_token(4), wall_time)
        self._keepers = {
            served.service.name: self._keeper(served.service, served)
            for served in common.directory.services.values()
            if served.service.described
        }
        guard = Guard(settings.admin_token, identify)
        self._whole = Whole(
            guard, self._keepers, self.apply_file, common.directory.collected, common.certificates
        )

    async def apply_file(self, table: Mapping[str, Any] | None, check: bool = False) -> Applied:
        """Bring this load balancer to what a file of options says.

        Args:
            table: What it has; None: the file of `--config` is read.
            check: Whether only to tell what would change.

        Raises:
            BadRequestError: The file has a mistake. Nothing was changed.
        """
        common = self._common
        wanted = common.configuration.read(table)
        services = [service.within(common.settings) for service in wanted.services]
        present = [served.service for served in common.directory.services.values()]
        changed = [str(change) for change in changes(present, services, self._undone)]
        after_restart = differing(common.configuration.settings, wanted.settings, SHARED)
        if check:
            return Applied(changed, after_restart)
        log.info("options applied", changes=changed, after_restart=after_restart or None)
        # A client that goes away leaves no half-made change.
        applying = self._applications.start(self.apply(services), "options of a file")
        await asyncio.wait({applying})
        failures, deploying = result_of(applying)
        for failure in failures:
            log.error("options not applied", reason=failure)
        return Applied(changed, after_restart, failures, deploying)

    @property
    def _undone(self) -> dict[str, list[str]]:
        """The options of each service that a fault has kept from its replicas. They are tried again."""
        return {
            name: [] if keeper.fleet.deployer.running else keeper.fleet.deployer.pending
            for name, keeper in self._keepers.items()
        }

    async def apply(self, services: Sequence[ServiceSettings]) -> tuple[list[str], list[str]]:
        """Come to other services, or to services with other options, without a lost request.

        Args:
            services: All services from now on.

        Returns:
            What could not be changed, in words: such a service goes on as it was. And the names of the
            services of which another version is being deployed.
        """
        async with self._applying:
            directory = self._common.directory
            former = {name: served.service for name, served in directory.services.items()}
            wanted = changes(former.values(), services, self._undone)
            failures: dict[str, str] = {}
            begun: set[str] = set()

            async def bring(change: Change) -> None:
                try:
                    if change.after is None:
                        return
                    if change.before is None:
                        await self._start(change.after)
                    elif not change.places_alone and await self._change(change.after):
                        if change.moves:
                            await self._until_deployed(change.name)
                        begun.add(change.name)
                except BackendError as error:
                    failures[change.name] = str(error)

            await self._at_once({change.name: bring(change) for change in wanted})
            lasting = [former[name] for name in failures if name in former]
            succeeding = [one for one in services if one.name not in failures]
            if reason := conflict([*lasting, *succeeding]):
                failures["addresses"] = f"they stay as they were: {reason}"
                succeeding = [service.at(former.get(service.name)) for service in succeeding]
            order = {service.name: place for place, service in enumerate(services)}
            directory.follow(sorted([*lasting, *succeeding], key=lambda one: order.get(one.name, 0)))
            gone = [name for name in self._keepers if not directory.keeps(name)]
            await self._at_once({name: self._end(name, failures) for name in gone})
            deploying = [
                name
                for name, keeper in self._keepers.items()
                # An earlier call may have begun to deploy the same options.
                if name in begun
                or (keeper.fleet.deployer.running and keeper.fleet.deployer.pending and name not in failures)
            ]
            return [f"{name}: {reason}" for name, reason in failures.items()], deploying

    async def _start(self, service: ServiceSettings) -> None:
        """Start a service, and return when a replica of it is up.

        Raises:
            BackendError: None can be started. Nothing is left of it.
        """
        served = self._common.directory.make(service)
        keeper, shutdown = self._keeper(service, served), self._common.shutdown
        try:
            await shutdown.unless_out_of_time(keeper.begin(), self._common.settings.stop_timeout)
            await shutdown.unless_out_of_time(keeper.until_up(), 0)
            if shutdown.asked.is_set():
                raise BackendError("the load balancer ends before a replica is up")
        except BackendError:
            await self._finish(keeper, forget=True)
            raise
        served.switch.show(keeper.fleet.publication)
        self._keepers[service.name] = keeper

    async def _change(self, service: ServiceSettings) -> bool:
        """Give a service other options.

        Returns:
            Whether this has begun a deployment.

        Raises:
            BackendError: The options cannot be brought out. The service goes on with the former ones.
        """
        keeper = self._keepers[service.name]
        last = keeper.fleet.deployer.describe().id
        try:
            await keeper.configure(service)
        except LoadBalancerError as error:
            raise BackendError(str(error)) from None
        return keeper.fleet.deployer.describe().id != last

    async def _until_deployed(self, name: str) -> None:
        """Return when all replicas of a service that moves have its new version.

        Raises:
            BackendError: They do not get it, so clients look for the former version at the former address.
        """
        fleet, shutdown = self._keepers[name].fleet, self._common.shutdown
        await shutdown.unless_out_of_time(fleet.board.until(lambda: not fleet.deployer.running), 0)
        if (state := fleet.deployer.describe()).state != Stage.DONE.value:
            raise BackendError(
                f"stays at its address, because its new version is {state.state}: {state.reason}"
            )

    async def _end(self, name: str, failures: dict[str, str]) -> None:
        """Remove the replicas of a service that no request reaches any more."""
        keeper = self._keepers.pop(name)
        keeper.stopping()
        try:
            await self._finish(keeper, forget=True)
        except BackendError as error:
            failures[name] = str(error)

    async def _finish(self, keeper: Keeper, **how: bool) -> None:
        """End a keeper; see `Keeper.end`."""
        try:
            await keeper.end(**how)
        finally:
            self._unfinished.discard(keeper)

    def _keeper(self, service: ServiceSettings, served: Served, known: FleetToken | None = None) -> Keeper:
        """Make the keeper of a service.

        Args:
            service: Its options.
            served: The service as this process serves it.
            known: The token that its replicas have already.
        """
        token = known or FleetToken() if service.settings.members_path else None
        backend = self._make_backend(service, token)
        keeper = Keeper(
            service, served, backend, token, self._common.rng, lambda: self._common.others(service.name)
        )
        self._unfinished.add(keeper)
        if (webhook := self._webhook) is not None:
            named = {} if service.name == DEFAULT else {"service": service.name}
            keeper.events.sinks.append(lambda event: webhook.publish({**named, **event}))
        return keeper

    @property
    def publications(self) -> Mapping[str, Publication]:
        """Publish the snapshots of the services, by name."""
        return {name: keeper.fleet.publication for name, keeper in self._keepers.items()}

    async def admin(self, scope: Scope, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
        """Answer a request for an admin path. `/lb/services/NAME/…` are the paths `/lb/…` of a service."""
        name, scope = split(scope, self._keepers)
        keeper = self._keepers[name or self._common.directory.first.service.name]
        with _named(keeper.service.name):
            await keeper.admin(self._whole, self._role)(scope, receive, send)

    async def begin(self, known: Collection[str] = ()) -> None:
        """Start all parts, and adopt or start the replicas. Does not wait until these are up.

        Args:
            known: Addresses of replicas that serve, as the former active load balancer has said.

        Raises:
            BackendError: The backend cannot start any replica of a service.
        """
        common = self._common
        common.shutdown.on_hurry = self._hurry
        changed = asyncio.Event()
        if common.configuration.file is not None:
            common.shutdown.on_config = changed.set  # Nobody can take over replicas that only begin.
        if (webhook := self._webhook) is not None:
            sender = Service(webhook.run, "webhook")
            sender.start()
            self._stack.push_async_callback(sender.stop)
            self._stack.push_async_callback(webhook.flush, WEBHOOK_PATIENCE)
        self._stack.enter_context(common.certificates.telling(self._tell_of))
        recording = Service(
            lambda: record_without_end(
                lambda: [keeper.recorder for keeper in self._keepers.values()],
                common.directory.metrics.tallies,
            ),
            "recorder",
        )
        recording.start()
        self._stack.push_async_callback(recording.stop)
        # A cancelled start may leave something behind, so it gets time to end by itself first.
        await common.shutdown.unless_out_of_time(
            self._each(lambda keeper: keeper.begin(known)),
            common.settings.stop_timeout,
        )
        if common.configuration.file is not None and not common.shutdown.asked.is_set():
            common.shutdown.on_config = self._apply_again
            if changed.is_set():
                self._apply_again()

    def stopping(self) -> None:
        """End what has no end by itself: streams to clients, and a pause."""
        for keeper in self._keepers.values():
            keeper.stopping()

    async def end(self, *, deposed: bool = False) -> None:
        """End all parts.

        Args:
            deposed: Leave every replica as it is, because another load balancer runs the fleet.

        Raises:
            BackendError: Replicas could not be stopped.
        """
        if self._common.configuration.file is not None:
            self._common.shutdown.on_config = self._common.follow_file
        await self._readings.finish()
        await self._applications.finish()
        if deposed:
            self.stopping()
        keep = self._common.settings.on_exit == "keep"
        try:
            await self._each(lambda keeper: self._finish(keeper, keep=keep, deposed=deposed))
        finally:
            await self._stack.aclose()

    def _apply_again(self) -> None:
        """Come to what the file of options says now."""

        async def apply() -> None:
            try:
                await self.apply_file(None)
            except BadRequestError as error:
                log.error("options not applied", reason=str(error))

        self._readings.start(apply(), "file of options")

    def _tell_of(self, certificate: CertificateState) -> None:
        """Publish an event of a certificate: in `/lb/events`, and so to the webhook."""
        keeper = self._keepers[self._common.directory.first.service.name]
        keeper.events.publish({"event": "certificate", **asdict(certificate)})

    def _hurry(self) -> None:
        for keeper in self._unfinished:
            keeper.fleet.hurry()

    async def _each(self, work: Callable[[Keeper], Coroutine[Any, Any, None]]) -> None:
        """Do something for all services at once.

        Raises:
            BackendError: It has failed for some; the first reason.
        """
        await self._at_once({name: work(keeper) for name, keeper in self._keepers.items()})

    async def _at_once(self, work: Mapping[str, Coroutine[Any, Any, None]]) -> None:
        """Do work for several services at once, and return when all is done.

        Raises:
            BackendError: Some has failed; the first reason.
        """
        jobs, tasks = Jobs(BackendError), {}
        for name, one in work.items():
            with _named(name):  # The log names the service in all that follows.
                tasks[name] = jobs.start(one, f"service {name}")
        try:
            await jobs.finish()
        except asyncio.CancelledError:
            await jobs.cancel()
            raise
        for name, task in tasks.items():
            try:
                result_of(task)
            except BackendError as error:
                if name == DEFAULT:
                    raise
                raise BackendError(f"service {name}: {error}") from None


def _named(service: str) -> Any:
    """Have all log lines inside `with`, and of tasks that are started there, name a service."""
    return structlog.contextvars.bound_contextvars(**({} if service == DEFAULT else {"service": service}))
