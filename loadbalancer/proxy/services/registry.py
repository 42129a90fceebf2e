"""Registry of the services that this process proxies. The main process, proxy processes and standbys each
have one.

Each service has its own metrics and a routing snapshot, which lists the replicas that may receive requests.
In the active load balancer's main process, the service's `ReplicaPool` publishes the snapshots. Proxy
processes and standbys receive copies of them.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from weakref import WeakValueDictionary

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.services import ServiceSettings, list_certificate_hosts
from loadbalancer.proxy.dispatch.dispatcher import Dispatcher
from loadbalancer.proxy.message.strip_prefix import StripPrefix
from loadbalancer.proxy.middleware.chain import build_middleware_chain
from loadbalancer.proxy.services.accounting import HttpVersionAccounting, RequestAccounting
from loadbalancer.proxy.services.host_users import collect_host_users
from loadbalancer.proxy.services.request_recorder import RequestRecorder
from loadbalancer.proxy.services.router import ProxiedService, Router, ServiceRoute
from loadbalancer.proxy.services.slow_policy import TimedPolicyFile
from loadbalancer.proxy.static.site_loader import SiteLoader
from loadbalancer.routing.policy_file import PolicyFile
from loadbalancer.routing.snapshot import Snapshot, snapshot_maker
from loadbalancer.routing.upstream import Upstream
from loadbalancer.snapshot_publisher import SnapshotPublisher, SnapshotSwitch
from loadbalancer.telemetry.metrics import MetricFamilies, ServiceMetrics, collect_all

SERVICES_PER_ITERATION = 10
"""Number of services that `set_services_gradually` prepares before it yields to the event loop."""


def make_snapshot_factory(
    settings: ServiceOptions, rng: random.Random
) -> Callable[[Sequence[Upstream]], Snapshot]:
    """Return a function that builds a routing snapshot from a list of upstreams, using the service's load
    balancing options.
    """
    policy = settings.policy
    if isinstance(policy, PolicyFile):
        policy = TimedPolicyFile(policy.path, policy.source)

    return snapshot_maker(
        policy,
        settings.ring,
        settings.load_factor,
        rng,
        settings.max_concurrency,
        asyncio.get_running_loop().time,
    )


class RegisteredService:
    """What the proxy keeps for one service: its settings, metrics, middleware and source of routing
    snapshots.

    Args:
        service: The service's settings and routes.
        metrics: The service's metrics.
        rng: The random source for the load balancing policy.
    """

    def __init__(self, service: ServiceSettings, metrics: ServiceMetrics, rng: random.Random) -> None:
        self.service = service
        self.metrics = metrics
        self.switch = SnapshotSwitch(
            SnapshotPublisher(make_snapshot_factory(service.settings, rng)(()), lambda: service.has_replicas)
        )
        """Provides the service's current routing snapshot, from whichever publisher is selected."""
        self._static = SiteLoader()
        self.switch.on_change.append(lambda: self._static.follow(self.switch.snapshot.static))
        self._proxied: dict[str, ProxiedService] = {}
        self._host_users: frozenset[str] = frozenset()
        self._middleware = build_middleware_chain(service)
        self._label = "" if service.name == DEFAULT_SERVICE else service.name

    def update_settings(self, service: ServiceSettings) -> None:
        """Store the service's new settings. If its options or middleware have changed, discard the cached
        `ProxiedService` objects so that they are rebuilt.
        """
        is_unchanged = service.settings is self.service.settings or service.settings == self.service.settings
        if not is_unchanged or service.route_settings != self.service.route_settings:
            middleware = build_middleware_chain(service, self._middleware, self._host_users)
            if not is_unchanged or middleware is not self._middleware:
                self._proxied, self._middleware = {}, middleware
        if (
            service.admin_matcher != self.service.admin_matcher
            or service.has_exact_private != self.service.has_exact_private
        ):
            self._proxied = {}
        self.service = service

    def update_host_users(self, users: frozenset[str]) -> None:
        """Store the service's result of `collect_host_users`. A change rebuilds its middleware."""
        if users != self._host_users:
            self._host_users, self._proxied = users, {}
            self._middleware = build_middleware_chain(self.service, self._middleware, users)

    def get_proxied(self, path: str, recorder: RequestRecorder | None) -> ProxiedService:
        """Return the cached `ProxiedService` for one of this service's routes, building it if necessary.

        Args:
            path: The route's path prefix.
            recorder: Writes the access log and the traces, or None if both are disabled.
        """
        stripped = path if self.service.strip_path else ""
        if stripped not in self._proxied:
            settings = self.service.settings
            sibling = next(iter(self._proxied.values()), None)  # All routes share one queue and retry budget.
            accounting = HttpVersionAccounting if settings.http3 else RequestAccounting
            self._proxied[stripped] = ProxiedService.from_settings(
                dispatcher=sibling.dispatcher
                if sibling
                else Dispatcher.from_settings(self.switch, settings, self.metrics),
                settings=settings,
                accounting=accounting(self.metrics, recorder and replace(recorder, service=self._label)),
                name=self.service.name,
                strip_prefix=StripPrefix(stripped) if stripped else None,
                middleware=self._middleware,
                static=self._static,
                admin_matcher=self.service.admin_matcher,
                has_exact_private=self.service.has_exact_private,
            )
        return self._proxied[stripped]


class ServiceRegistry:
    """The services that this process proxies, from which it builds its router.

    Args:
        services: The settings of each service, with `default` first.
        rng: The random source for load balancing policies.
    """

    def __init__(self, services: Iterable[ServiceSettings], rng: random.Random) -> None:
        self.metrics = ServiceMetrics()
        """The global metrics, which are also those of the `default` service."""
        self._rng = rng

        self.services: dict[str, RegisteredService] = {}
        """The current services by name."""

        self.on_change: list[Callable[[], None]] = []
        """Callbacks that run after `set_services`."""
        self.pause_ack_waiters: list[Callable[[], Awaitable[None]]] = []
        """One function for each supervisor of proxy processes. It waits until those proxy processes have
        confirmed which services are paused.
        """

        self._snapshot_changed = asyncio.Event()
        """Set whenever the snapshot of any service changes."""
        self._all_registered: WeakValueDictionary[str, RegisteredService] = WeakValueDictionary()
        """The current services, and those that something else still refers to, such as a controller or an
        open stream. If such a service is added again, all parts must agree on its entry.
        """

        self.recorder: RequestRecorder | None = None
        """Writes this process's access log and traces. It is None until startup has finished, or if both are
        disabled.
        """

        self.set_services(services)

    @property
    def primary(self) -> RegisteredService | None:
        """The service that an admin request applies to if its path names no service. It is the first service
        that is configured with replicas, preferring those that have a route. It is None if there is none.
        """
        with_replicas = [
            registered for registered in self.services.values() if registered.service.has_replicas
        ]
        with_routes = [registered for registered in with_replicas if registered.service.routes]
        return next(iter(with_routes or with_replicas), None)

    def get_or_create(self, service: ServiceSettings) -> RegisteredService:
        """Return the entry for the service with this name, or create one. A new entry receives no requests
        until it is passed to `set_services`, and lasts only while the caller refers to it.
        """
        if (registered := self._all_registered.get(service.name)) is not None:
            return registered

        registered = RegisteredService(
            service, self.metrics if service.name == DEFAULT_SERVICE else ServiceMetrics(), self._rng
        )
        registered.switch.on_change.append(self._snapshot_changed.set)
        self._all_registered[service.name] = registered
        return registered

    async def wait_for_pause_ack(self) -> None:
        """Wait until every other process that serves requests has confirmed that it knows which services are
        paused.
        """
        for wait in list(self.pause_ack_waiters):
            await wait()

    def set_services(self, services: Iterable[ServiceSettings]) -> None:
        """Replace the set of services and their settings."""
        current = {}
        for service in services:
            registered = self.get_or_create(service)
            registered.update_settings(service)
            current[service.name] = registered

        users = collect_host_users([registered.service for registered in current.values()])
        for name, registered in current.items():
            registered.update_host_users(users.get(name, frozenset()))

        self.services = current
        self._snapshot_changed.set()
        for callback in self.on_change:
            callback()

    async def set_services_gradually(self, services: Iterable[ServiceSettings]) -> None:
        """Like `set_services`, but yield to the event loop regularly, so that preparing many services does
        not delay requests.

        The `ProxiedService` objects are built in advance, which makes the next `build_router` fast. The
        new services take effect together at the end.
        """
        prepared = []  # Nothing else refers to a new entry yet.
        for service in services:
            prepared.append((service, self.get_or_create(service)))
            self.prepare(service)
            if len(prepared) % SERVICES_PER_ITERATION == 0:
                await asyncio.sleep(0)
        self.set_services(service for service, _ in prepared)

    def prepare(self, service: ServiceSettings) -> None:
        """Build what the next router needs for a service. Requests still use the present one."""
        registered = self.get_or_create(service)
        registered.update_settings(service)

        if self.services:  # `recorder` is unset at startup.
            for _, path in service.routes:
                registered.get_proxied(path, self.recorder)

    def build_router(self, recorder: RequestRecorder | None) -> Router:
        """Build the router for the current services. `recorder` is None if both the access log and
        tracing are disabled.
        """
        return Router(
            (ServiceRoute(host, path or "/"), registered.get_proxied(path, recorder))
            for registered in self.services.values()
            for host, path in registered.service.routes
        )

    async def next_snapshot(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the snapshot of any service to change."""
        self._snapshot_changed.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._snapshot_changed.wait()

    @property
    def hosts(self) -> list[str]:
        """The hostnames, across all services, that need TLS certificates."""
        services = [registered.service for registered in self.services.values()]
        return list_certificate_hosts(services[0].settings, services)

    def collect_metrics(self) -> MetricFamilies:
        """Return the current metric values of all services."""
        others = {
            name: registered.metrics for name, registered in self.services.items() if name != DEFAULT_SERVICE
        }
        return collect_all(self.metrics, others)

    def list_upstream_addresses(self) -> set[str]:
        """Return the addresses of all replicas in rotation."""
        switches = [registered.switch for registered in self.services.values()]
        return {upstream.address for switch in switches for upstream in switch.snapshot.upstreams}

    def switch_publishers(self, publishers: Mapping[str, SnapshotPublisher]) -> None:
        """Make each service in `publishers` take its routing snapshots from the given publisher (see
        `SnapshotSwitch.select`).
        """
        for name, publisher in publishers.items():
            if (registered := self.services.get(name)) is not None:
                registered.switch.select(publisher)

    async def wait_released(self, publishers: Mapping[str, SnapshotPublisher]) -> None:
        """Wait until the data path no longer takes any routing snapshot from the given publishers."""
        for name, publisher in publishers.items():
            if (registered := self.services.get(name)) is not None:
                await registered.switch.wait_until_released(publisher)
