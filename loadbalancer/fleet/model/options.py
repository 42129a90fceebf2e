"""A pool's options, as one immutable value. Components read `ReplicaSet.options` on each use, so that they
see configuration changes.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.rules.autoscale_policy import AutoscaleOptions
from loadbalancer.fleet.rules.timing import PoolTiming
from loadbalancer.routing.snapshot import Snapshot
from loadbalancer.routing.upstream import Upstream


@dataclass(frozen=True, slots=True)
class PoolOptions:
    """The options of a pool.

    Args:
        make_snapshot: Builds the routing snapshot (ring and policy) from the upstreams in rotation.
        spec: The spec from which replicas are created.
        replicas: The initial replica count, which users and autoscaling may change.
        capacity: The maximum replica count that the ring or the operator allows.
        weights: The weight of each hostname for the policies that use weights. The default is 1.
        scaling: Autoscaling settings, or None if autoscaling is off.
        copies_state: Whether the replicas hold replicated state in memory.
        start_first: The process types for which the user has chosen `start-first`. A version cannot tell that
            choice from the default, because a spec has the same value for both.
        fail_open: Whether replicas get requests while all their heartbeats return an error status.
        persistent_paths: The entries of `persist`, which all process replicas share.
        is_sticky: Whether the service has sticky sessions.
        ring_capacity: The most replicas that the ring holds, or None if the policy uses no ring.
    """

    make_snapshot: Callable[[Sequence[Upstream]], Snapshot]
    spec: ServiceSpec = field(default_factory=ServiceSpec)
    replicas: int = 3
    capacity: int = 100
    timing: PoolTiming = field(default_factory=PoolTiming)
    weights: Mapping[str, int] = field(default_factory=dict)
    scaling: AutoscaleOptions | None = None
    copies_state: bool = False
    start_first: frozenset[str] = frozenset()
    fail_open: bool = False
    persistent_paths: tuple[str, ...] = ()
    is_sticky: bool = False
    ring_capacity: int | None = None

    @property
    def size(self) -> int:
        """The configured replica count, clamped to the autoscaling limits."""
        scaling = self.scaling
        return (
            self.replicas
            if scaling is None
            else min(max(self.replicas, scaling.min_replicas), scaling.max_replicas)
        )
