"""A fleet's options, as one immutable value. Components read `ReplicaSet.options` on each use, so that they
see configuration changes.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from pydantic import BaseModel, ConfigDict, Field

from loadbalancer.api.defaults import DEFAULT_BATCH_SIZE, DEFAULT_CANARY_PERCENT
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.rules.autoscale_policy import AutoscaleOptions
from loadbalancer.fleet.rules.page_check import PageRequest
from loadbalancer.fleet.rules.timing import FleetTiming
from loadbalancer.routing.snapshot import Snapshot
from loadbalancer.routing.upstream import Upstream


class ServiceConfig(BaseModel):
    """What a service's configuration says besides its `ServiceSpec`, in the form in which a fleet stores it.

    Args:
        settings: The settings for a new version.
        operation: The options of operation and of data that differ from their defaults, in their JSON form.
        start_first: See `FleetOptions`.
    """

    model_config = ConfigDict(frozen=True)

    settings: RequestSettings = RequestSettings()
    operation: dict[str, Any] = Field(default={}, repr=False)
    start_first: tuple[str, ...] = ()

    def with_settings(self, settings: RequestSettings) -> "ServiceConfig":
        return self.model_copy(update={"settings": settings})


@dataclass(frozen=True, slots=True)
class FleetOptions:
    """The options of a fleet.

    Args:
        make_snapshot: Builds the routing snapshot (ring and policy) from the upstreams in rotation.
        service: The spec from which replicas are created.
        replicas: The initial replica count, which users and autoscaling may change.
        capacity: The maximum replica count that the ring or the operator allows.
        weights: The weight of each hostname under the weighted policy. The default is 1.
        scaling: Autoscaling settings, or None if autoscaling is off.
        before: Command that runs once before a new fleet's first replica starts. May be empty.
        build_command: Command that runs once in each new folder. May be empty.
        release_command: Command that runs once for each new version. May be empty. It is not part of a
            version, so that a rollback cannot make later deployments skip it.
        persist: The paths that all version folders share. A rollback keeps them, so it detaches no data.
        disposable: The patterns of the written files that a new folder may lack.
        renamed_from: The service whose data this one takes over, or empty.
        request_headers: The configured `--request-header` values.
        copies_state: Whether the replicas hold replicated state in memory.
        keep_versions: How many of the versions that have served are retained, including the current one.
        log_size: How many bytes the stored output may take on disk. With 0, none is stored.
        start_first: The process types for which the user has chosen `start-first`. A version cannot tell that
            choice from the default, because earlier releases did not store it.
        config: The stored form of these options, from which `BuildOptions` makes them again.
        group: The ID of the change that the service shares with other services, or empty if it changes alone.
        shared_volumes: The sources of the volumes that are not the service's own.
        fingerprint: Identifies the configuration from which these options come (see `ConfigChange`).
        is_leaving: Whether the configuration has dropped the service, so that it begins no change.
        project: The project whose `up` has set the options, or empty.
        commit: The Git commit of the code that `up` has uploaded.
        commit_subject: The first line of that commit's message.
        page_requests: The requests with which a new version is checked before it gets traffic.
        canary: `Deployment.canary` for configuration changes.
        bake: `Deployment.bake` for configuration changes, or None to let it depend on the traffic.
        batch: `Deployment.batch` for configuration changes.
    """

    make_snapshot: Callable[[Sequence[Upstream]], Snapshot]
    service: ServiceSpec = field(default_factory=ServiceSpec)
    replicas: int = 3
    capacity: int = 100
    timing: FleetTiming = field(default_factory=FleetTiming)
    weights: Mapping[str, int] = field(default_factory=dict)
    scaling: AutoscaleOptions | None = None
    before: str = ""
    copies_state: bool = False
    keep_versions: int = 10
    build_command: str = ""
    release_command: str = ""
    persist: tuple[str, ...] = ()
    disposable: tuple[str, ...] = ()
    renamed_from: str = ""
    log_size: int = 0
    start_first: frozenset[str] = frozenset()
    request_headers: tuple[str, ...] = field(default=(), repr=False)
    config: ServiceConfig = field(default_factory=ServiceConfig)
    group: str = ""
    shared_volumes: tuple[str, ...] = ()
    fingerprint: str = field(default="", repr=False)
    is_leaving: bool = False
    project: str = ""
    commit: str | None = None
    commit_subject: str | None = None
    page_requests: tuple[PageRequest, ...] = ()
    canary: int = DEFAULT_CANARY_PERCENT
    bake: float | None = None
    batch: int = DEFAULT_BATCH_SIZE

    @property
    def size(self) -> int:
        """The configured replica count, clamped to the autoscaling limits."""
        scaling = self.scaling
        return (
            self.replicas
            if scaling is None
            else min(max(self.replicas, scaling.min_replicas), scaling.max_replicas)
        )


BuildOptions = Callable[[ServiceSpec, ServiceConfig], FleetOptions]
"""Returns the options of a stored configuration."""
