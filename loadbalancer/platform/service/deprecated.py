"""The constructors with which earlier releases built a service. `renamed.toml` directs their old names here.

The manual of those releases shows how to try a custom backend with them, so such programs must keep working.
"""

from typing import Any

from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.fleet.health.monitor import HealthProbe
from loadbalancer.fleet.model.backend import Backend
from loadbalancer.fleet.model.options import FleetOptions
from loadbalancer.platform.service import core
from loadbalancer.platform.service.builder import ServiceContext, ServiceObserver, build_service
from loadbalancer.platform.state.service_config import EffectiveConfig


class Service(core.Service):
    """The service of the releases up to 1.5.0, which built its own parts."""

    def __init__(
        self,
        backend: Backend,
        probe: HealthProbe,
        observer: ServiceObserver,
        options: EffectiveConfig,
        *,
        name: str = "",
        **context: Any,
    ) -> None:
        def initialize(*parts: Any) -> core.Service:
            core.Service.__init__(self, *parts)
            return self

        build_service(
            backend,
            probe,
            observer,
            options,
            ServiceContext(**context),
            name=name,
            service_factory=initialize,
        )


class Fleet(Service):
    """The service of the releases up to 1.3.0. It takes the options of its replicas, and has the members of
    its fleet.
    """

    def __init__(
        self,
        backend: Backend,
        probe: HealthProbe,
        observer: ServiceObserver,
        options: FleetOptions,
        **parts: Any,
    ) -> None:
        config = EffectiveConfig(options, ServiceOptions.model_construct(log_size="0"))
        super().__init__(backend, probe, observer, config, **parts)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__getattribute__("fleet"), name)
