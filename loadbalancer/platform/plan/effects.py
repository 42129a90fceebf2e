"""Compares the services before and after a change, to find what visitors will notice. No I/O.

The keys of a file do not show that. A cron table can end a web process, and a `host` for one service can take
requests from another. `checks.sites` and `checks.access` put the result into words.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from typing import NamedTuple, Self

from loadbalancer.config.options.routes import RouteKey
from loadbalancer.config.procfile import strip_procfile
from loadbalancer.config.route_owners import RouteOwners
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.services import is_sample_or_variant
from loadbalancer.config.settings import Settings
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import ServiceEntry

_SAMPLE_IMAGES = ("", Settings.model_fields["image"].default)


@dataclass(frozen=True, slots=True)
class ServingService:
    """A service on one side of a change.

    Args:
        entry: Its routes and options.
        spec: What it runs, or None if it has no version.
        is_stopped: Whether it has no web replica or has failed to start, and no request would start one.
        declines_web: Whether its table says `web = false`. The entry has that value also if it was inferred.
        is_built: Whether `up` builds its image. The spec names that image only after the upload.
        has_exact_private: See `ServiceSettings`.
    """

    entry: ServiceEntry
    spec: ServiceSpec | None = None
    is_stopped: bool = False
    declines_web: bool = False
    is_built: bool = False
    has_exact_private: bool = False

    @classmethod
    def from_state(cls, entry: ServiceEntry, desired: DesiredService | None) -> Self:
        """Return a service as it serves once its running deployment, if any, has ended."""
        if desired is None or desired.is_removed or (version := desired.expected_version) is None:
            return cls(entry)

        # A first version has visitors during its bake time, although it does not count as served yet.
        is_live = desired.members if desired.served else desired.running
        has_visitors = is_live or entry.options.target_concurrency
        is_stopped = version.spec.has_web and not has_visitors
        return cls(entry, version.spec, is_stopped, has_exact_private=desired.has_exact_private)

    @property
    def is_sample(self) -> bool:
        """Whether the service has nothing of a user's own."""
        return self.spec is not None and not self.spec.code and is_sample_or_variant(self.spec)

    @property
    def has_site(self) -> bool:
        """Whether it serves something of its own. A Procfile with only workers has routes, but no site."""
        return self.spec is None or (bool(self.spec.has_web or self.spec.static) and not self.is_sample)

    @property
    def serves_sample(self) -> bool:
        """Whether its web process is the sample program. It may still have its own files, workers or jobs."""
        spec = self.spec
        if spec is None or not spec.has_web or spec.command or spec.procfile or spec.upstream:
            return False
        return spec.image in _SAMPLE_IMAGES and not self.is_built


class Move(NamedTuple):
    """An address whose requests go elsewhere after the change. Without a service, they get 404."""

    route: RouteKey
    old: ServiceEntry | None
    new: ServiceEntry | None


class WebLoss(Enum):
    """Why the program that has served a service's requests no longer does."""

    ORDERED = auto()
    """The file says `web = false`."""
    INFERRED = auto()
    """The file has workers, cron jobs or static files, and nothing else in it asks for a web process."""
    SAMPLE = auto()
    """The file asks for a web process but names no program, so the sample runs."""


@dataclass(frozen=True)
class Effects:
    """The result of `compare_services`. Each mapping is by service name, and `owners` is for afterwards."""

    before: Mapping[str, ServingService]
    after: Mapping[str, ServingService]
    owners: RouteOwners[ServiceEntry]
    moves: list[Move]
    web_losses: dict[str, WebLoss]

    def list_served_below(self, route: RouteKey) -> list[str]:
        """Return the longer paths of the route's host whose requests will not go where its own go."""
        host, prefix = route
        if not (paths := self._paths_by_prefix.get(prefix)):
            return []

        owner, routed = self.owners.find(route), self.owners.list_paths(host)
        return [path for path in paths if path in routed and self.owners.find((host, path)) is not owner]

    @cached_property
    def _paths_by_prefix(self) -> dict[str, list[str]]:
        """The paths of all routes below each prefix. A search for each route would take quadratic time."""
        paths = defaultdict(list)
        for path in sorted({path for _, path in self.owners.by_route}):
            parts = path.split("/")
            for length in range(1, len(parts)):
                paths["/".join(parts[:length])].append(path)
        return paths


def compare_services(before: Mapping[str, ServingService], after: Mapping[str, ServingService]) -> Effects:
    """Compare all services as they serve now with all as they will serve."""
    old_owners, owners = (RouteOwners(state.entry for state in side.values()) for side in (before, after))
    moves = list_moves(old_owners, owners)
    losses = {name: _find_web_loss(before[name], new) for name, new in after.items() if name in before}
    return Effects(before, after, owners, [*moves], {name: loss for name, loss in losses.items() if loss})


def list_moves(
    old_owners: RouteOwners[ServiceEntry], new_owners: RouteOwners[ServiceEntry]
) -> Iterator[Move]:
    """Yield each host and path that gets another service, its first one, or none."""
    old_names, new_names = (
        {(route, service.name) for route, service in owners.by_route.items()}
        for owners in (old_owners, new_owners)
    )

    # A changed route can affect any path of its host, because it beats all routes of a wider host.
    for host in sorted({host for (host, _), _ in old_names ^ new_names}):
        for path in sorted(old_owners.list_paths(host) | new_owners.list_paths(host)):
            old, new = old_owners.find((host, path)), new_owners.find((host, path))
            if (old and old.name) != (new and new.name):
                yield Move((host, path), old, new)


def _find_web_loss(old: ServingService, new: ServingService) -> WebLoss | None:
    if old.spec is None or new.spec is None:
        return None

    if new.serves_sample:
        return WebLoss.SAMPLE if old.has_site and not old.serves_sample else None
    if new.spec.has_web or not old.spec.has_web:
        return None

    return WebLoss.ORDERED if new.declines_web else WebLoss.INFERRED


def may_imply_procfile(spec: ServiceSpec) -> bool:
    """Return whether `up` may have added the `procfile` of `spec`, as it does for a folder with nothing else
    to run. It stops doing so when the file gets one of these keys.
    """
    spec = strip_procfile(spec)
    return not (spec.command or spec.processes or spec.cron or spec.static)
