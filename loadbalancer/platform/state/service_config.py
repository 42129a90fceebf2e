"""A service's configuration, in the form in which it is stored and in the form in which it runs."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from pydantic import BaseModel, ConfigDict, Field

from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.model.options import FleetOptions
from loadbalancer.fleet.rules.page_check import PageRequest


class ServiceConfig(BaseModel):
    """What a service's configuration says besides its `ServiceSpec`, in the form in which a service stores
    it.

    Args:
        settings: The settings for a new version.
        operation: The scaling, rollout and data settings that differ from their defaults, in their JSON form.
        start_first: See `FleetOptions`.
    """

    model_config = ConfigDict(frozen=True)

    settings: RequestSettings = RequestSettings()
    operation: dict[str, Any] = Field(default={}, repr=False)
    start_first: tuple[str, ...] = ()

    def with_settings(self, settings: RequestSettings) -> "ServiceConfig":
        return self.model_copy(update={"settings": settings})


@dataclass(frozen=True, slots=True)
class ResolvedConfig:
    """A configuration with its defaults, and with the objects that are built from it.

    Args:
        fleet: The options of the replicas.
        settings: The options of deployments, jobs and logs. The build and release commands are among them,
            and not part of a version, so that a rollback cannot make later deployments skip them.
        stored: The stored form, from which `ResolveConfig` makes this value again.
        page_requests: The requests with which a new version is checked before it gets traffic.
        project: The project whose `up` has set the configuration, or empty.
    """

    fleet: FleetOptions
    settings: ServiceOptions = field(repr=False)
    stored: ServiceConfig = field(default_factory=ServiceConfig)
    page_requests: tuple[PageRequest, ...] = ()
    project: str = ""

    @property
    def spec(self) -> ServiceSpec:
        return self.fleet.spec

    def with_spec(self, spec: ServiceSpec) -> "ResolvedConfig":
        return replace(self, fleet=replace(self.fleet, spec=spec))


ResolveConfig = Callable[[ServiceSpec, ServiceConfig], ResolvedConfig]
"""Resolves a stored configuration."""
