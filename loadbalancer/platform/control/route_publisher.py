"""Gives the proxy each service's routes and the settings that its fleet has in effect."""

from collections.abc import Mapping

from loadbalancer.config.services import DEFAULT_SERVICE, ServiceSettings
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.plan.routes import assign_routes
from loadbalancer.util.time_slicing import yield_if_needed


class RoutePublisher:
    """The only part of the control plane that changes the proxy's services.

    It always publishes what the fleets have in effect at that moment, and never a result from before an
    `await`. A slow publication could otherwise undo a switch that has happened meanwhile.
    """

    def __init__(self, context: BalancerProcessContext, controllers: Mapping[str, ServiceController]) -> None:
        self._context = context
        self._controllers = controllers
        self._published: list[ServiceSettings] = []
        self._publication_count = 0

    def publish(self) -> None:
        """Publish without yielding to the event loop, so that no request comes between a switch and this."""
        controllers = self._controllers
        routes = assign_routes(
            {name: controller.describe_claim() for name, controller in controllers.items()}
        )

        # The proxy keeps its global metrics under the default service, even if that does not run.
        services = {
            DEFAULT_SERVICE: ServiceSettings(DEFAULT_SERVICE, self._context.settings, has_replicas=False)
        }
        for name, controller in controllers.items():
            entry = controller.make_entry(routes[name])
            services[name] = controller.build_service(entry)
            controller.set_active(entry)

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
        if not force and all(controller.is_published for controller in self._controllers.values()):
            return

        claims = {}
        controllers = dict(self._controllers)
        publication_count = self._publication_count
        for name, controller in controllers.items():
            claims[name] = controller.describe_claim()
            await yield_if_needed()

        for name, routes in assign_routes(claims).items():
            if publication_count != self._publication_count:
                break  # These routes are stale, and that publication has built everything.

            controller = controllers[name]
            entry = controller.make_entry(routes)
            if force or entry != controller.active:
                service = controller.build_service(entry)
                if service != self._context.registry.get_or_create(service).service:
                    self._published = []
                self._context.registry.prepare(service)
            await yield_if_needed()

        self.publish()
