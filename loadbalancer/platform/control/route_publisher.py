"""Gives the proxy each service's routes and the settings that its pool has in effect."""

import asyncio
from collections.abc import Mapping, Sequence

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.config.options.routes import RouteKey
from loadbalancer.config.services import ServiceSettings
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.plan.routes import RouteClaim, assign_routes
from loadbalancer.platform.state.service_list import ServiceEntry
from loadbalancer.util.time_slicing import yield_if_needed


class RoutePublisher:
    """The only part of the control plane that changes the proxy's services.

    It always publishes what the pools have in effect at that moment, and never a result from before an
    `await`. A slow publication could otherwise undo a switch that has happened meanwhile.
    """

    def __init__(self, context: BalancerProcessContext, controllers: Mapping[str, ServiceController]) -> None:
        self._context = context
        self._controllers = controllers
        self._published: list[ServiceSettings] = []
        self._publication_count = 0
        self._gradual_lock = asyncio.Lock()

    def publish(self) -> None:
        """Publish without yielding to the event loop, so that no request comes between a switch and this."""
        controllers = self._controllers
        routes = assign_routes(
            {name: _describe_claim(controller) for name, controller in controllers.items()}
        )

        # The proxy keeps its global metrics under the default service, even if that does not run.
        services = {
            DEFAULT_SERVICE: ServiceSettings(DEFAULT_SERVICE, self._context.settings, has_replicas=False)
        }
        for name, controller in controllers.items():
            entry = _make_entry(controller, routes[name])
            services[name] = controller.build_settings(entry)
            controller.set_published(entry)

        # Avoid notifying proxy processes and standbys needlessly.
        self._publication_count += 1
        if list(services.values()) != self._published:
            self._published = list(services.values())
            self._context.registry.set_services(self._published)

    async def publish_gradually(self, *, force: bool = False) -> None:
        """Like `publish`, but first build what is expensive in short steps, so that a change to many services
        delays no request.

        Args:
            force: Publish even if no service has changed, because one has come or gone.
        """
        # Each service that starts asks for a publication, and each publication looks at all services. Any
        # that happens while a caller waits has that caller's change too, so many callers share one.
        publication_count = self._publication_count
        async with self._gradual_lock:
            if force or (publication_count == self._publication_count and self._has_unpublished_service()):
                await self._prepare(force=force)
                self.publish()

    def _has_unpublished_service(self) -> bool:
        return not all(map(is_published, self._controllers.values()))

    async def _prepare(self, *, force: bool) -> None:
        claims = {}
        controllers = dict(self._controllers)
        publication_count = self._publication_count
        for name, controller in controllers.items():
            claims[name] = _describe_claim(controller)
            await yield_if_needed()

        for name, routes in assign_routes(claims).items():
            if publication_count != self._publication_count:
                break  # These routes are stale, and that publication has built everything.

            controller = controllers[name]
            entry = _make_entry(controller, routes)
            if force or entry != controller.published_entry:
                service = controller.build_settings(entry)
                if service != self._context.registry.get_or_create(service).service:
                    self._published = []
                self._context.registry.prepare(service)
            await yield_if_needed()


def is_published(controller: ServiceController) -> bool:
    """Return whether the proxy has the live entry with all its routes, so that there is nothing to follow."""
    return (
        controller.wanted is not None
        and controller.published_entry is controller.live_entry
        and not controller.published_entry.is_new
        and controller.published.has_exact_private == controller.has_exact_private
    )


def _describe_claim(controller: ServiceController) -> RouteClaim:
    held = controller.published_entry.routes

    # A removed service keeps its routes until the change has succeeded in the other services.
    is_leaving = controller.wanted is None
    claimed = [] if is_leaving and not controller.group else controller.live_entry.routes
    return RouteClaim(
        held=held,
        claimed=claimed,
        configured=controller.wanted.routes if controller.wanted else (),
        awaited=_list_awaited_routes(controller),
        former=_list_former_routes(controller),
        is_serving=claimed == held or (controller.is_open and controller.observe_replicas()[0]),
        has_version=controller.pool.version is not None or not controller.is_open,
        is_leaving=is_leaving,
    )


def _list_former_routes(controller: ServiceController) -> list[RouteKey]:
    desired = controller.service.desired
    serving = desired.serving_versions
    record = desired.find_deployment(lambda other: other.is_kept_despite_failure and other.new in serving)
    if controller.wanted is None or record is None:
        return []
    return desired.get_settings(record.old).routes


def _list_awaited_routes(controller: ServiceController) -> list[RouteKey]:
    if controller.wanted is None:
        return []

    has_begun = (
        controller.is_attempted if controller.rollback else bool(controller.change or controller.failure)
    )
    if not has_begun:
        return controller.target_routes

    desired = controller.service.desired
    deployment = desired.in_progress
    if deployment is None:
        return []

    routes = []
    if deployment.target is not None:
        routes += desired.get_settings(deployment.target).routes

    # A service that fails returns at once, and the others of its change follow a moment later. It must
    # keep a route that it has taken from one of them until that one has it again.
    if deployment.group and deployment.old is not None and deployment.is_rolling_forward:
        routes += desired.get_settings(deployment.old).routes
    return routes


def _make_entry(controller: ServiceController, routes: Sequence[RouteKey]) -> ServiceEntry:
    """Return the value that `published_entry` gets with these routes."""
    entry = controller.live_entry.with_routes(routes)
    is_new = controller.published_entry.is_new and not (
        controller.has_version and controller.observe_replicas()[0]
    )
    if entry.is_new != is_new:
        entry = entry.model_copy(update={"is_new": is_new})
    return entry
