"""A service's configuration together with the objects that are built from it. It is never saved."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from loadbalancer.config.options.data import DataOptions
from loadbalancer.config.options.operation import OperationOptions
from loadbalancer.config.options.requests import RequestOptions
from loadbalancer.config.service_config import ServiceConfig
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.model.options import PoolOptions
from loadbalancer.fleet.rules.page_check import PageRequest


@dataclass(frozen=True, slots=True)
class EffectiveConfig:
    """What a service runs with.

    Args:
        stored: The configuration, from which `ResolveConfig` makes this value again.
        pool: What the core needs of it, such as the hash ring.
        page_requests: The requests with which a new version is checked before it gets traffic.
        project: The project whose `up` has set the configuration, or empty.
        debug_request: The request for a missing page, if that must not give a debug page.
    """

    stored: ServiceConfig
    pool: PoolOptions
    page_requests: tuple[PageRequest, ...] = ()
    project: str = ""
    debug_request: PageRequest | None = None

    @property
    def spec(self) -> ServiceSpec:
        return self.stored.spec

    @property
    def requests(self) -> RequestOptions:
        return self.stored.settings.options

    @property
    def operation(self) -> OperationOptions:
        return self.stored.operation

    @property
    def data(self) -> DataOptions:
        return self.stored.data

    @property
    def has_pre_deploy_command(self) -> bool:
        return bool(self.operation.before or self.operation.release_command)

    def with_spec(self, spec: ServiceSpec) -> "EffectiveConfig":
        return replace(self, stored=self.stored.with_spec(spec), pool=replace(self.pool, spec=spec))


ResolveConfig = Callable[[ServiceConfig], EffectiveConfig]
