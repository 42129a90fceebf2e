"""Says which access control each path of each host gets, and finds the paths that lack one. No I/O.

A control covers infinitely many paths, so it is tried on a few *sample paths* that stand for all of them. The
proxy's own matchers judge those.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import takewhile
from typing import NamedTuple

from yarl import URL

from loadbalancer.config.lints.paths import guess_intended_paths
from loadbalancer.config.options.access_rules import get_members_prefix
from loadbalancer.config.options.middleware import SERVICE_URL_SCHEME, to_key
from loadbalancer.config.options.route_tables import MAIN_FIELDS
from loadbalancer.config.options.routes import RouteKey
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.raw_options import list_effective_protections
from loadbalancer.config.route_owners import RouteOwners, list_covering_routes
from loadbalancer.config.services import format_route
from loadbalancer.config.stored_routes import format_route_key
from loadbalancer.config.values.path_patterns import (
    ANY_DEPTH,
    is_pattern,
    list_private_entries,
    parse_pattern,
)
from loadbalancer.config.values.route_paths import is_below, list_guarded_entries, list_page_aliases
from loadbalancer.platform.plan.effects import ServingService
from loadbalancer.platform.state.service_list import ServiceEntry
from loadbalancer.proxy.message.private_paths import PrivatePaths
from loadbalancer.proxy.message.strip_prefix import StripPrefix
from loadbalancer.proxy.middleware.route_tables import RouteScope

_ANY_NAME = "~~"
"""What a sample path has in place of a star. Only a wildcard of another entry matches it."""

_ANY_SEGMENTS = "/".join([_ANY_NAME] * 8)


class Protection(NamedTuple):
    """An `allow`, a password or a `forward-auth`. `table` is its route table's path, or empty."""

    table: str
    field: str
    value: object

    @property
    def key(self) -> str:
        return format_route_key(self.table, self.field) if self.table else to_key(self.field)


def list_protections(options: ServiceOptions) -> list[Protection]:
    """Return the protections of a service and of its route tables. A users file counts as its password."""
    return [
        Protection(path, MAIN_FIELDS.get(field, field), vars(table)[field])
        for path, table in {"": options, **options.route}.items()
        for field in list_effective_protections(vars(table))
    ]


@dataclass(frozen=True, eq=False)
class PathControl:
    """Something that keeps clients from a path, and from everything below it.

    Args:
        path: The path or the pattern as a client writes it. It is empty for the whole service.
        patterns: That path, and the other names of it that the control may cover.
        key: What messages call the control.
        covers: Whether it applies to a path.
        is_private: Whether it admits nobody. Otherwise, it is a protection.
    """

    path: str
    patterns: Sequence[str]
    key: str
    covers: Callable[[bytes], bool]
    is_private: bool = False

    def list_samples(self, prefix: str) -> Iterator[tuple[str, str]]:
        """Yield the sample paths below a prefix that the control covers, each with its pattern."""
        for name in self.patterns:
            # The prefix takes the place of the first segments.
            segments = parse_pattern(name) if is_pattern(name) else [*filter(None, name.split("/"))]
            replaced = [*takewhile(ANY_DEPTH.__ne__, segments[: prefix.count("/")])]
            pattern = "/".join([prefix, *segments[len(replaced) :]])

            for gap in ("", f"/{_ANY_SEGMENTS}") if ANY_DEPTH in segments else ("",):
                path = pattern.replace(f"/{ANY_DEPTH}", gap).replace("*", _ANY_NAME)
                for sample in (path or "/", f"{path}/{_ANY_NAME}"):
                    if self.covers(sample.encode()):
                        yield sample, pattern


@dataclass(frozen=True, eq=False)
class RouteAccess:
    """One route of a service, with the controls that its requests meet."""

    route: RouteKey
    entry: ServiceEntry
    has_exact_private: bool

    @cached_property
    def controls(self) -> list[PathControl]:
        return [*self._list_protections(), *self._list_private_paths()]

    def keeps(self, control: PathControl, path: str) -> bool:
        """Return whether a path is as closed here as `control` makes it. Any protection replaces another."""
        own = (other for other in self.controls if other.is_private or not control.is_private)
        return any(other.covers(path.encode()) for other in own)

    def _list_protections(self) -> Iterator[PathControl]:
        options = self.entry.options
        keys: dict[str, list[str]] = {}
        for protection in list_protections(options):
            keys.setdefault(protection.table, []).append(protection.key)
        for path in options.protected_upstream_paths:
            keys.setdefault(path.rstrip("/"), []).append("the controls of its Compose project")

        stripped = self.entry.paths if self.entry.strip_path else ()
        for path, names in keys.items():
            covers = RouteScope(path, stripped).covers if path else lambda _: True
            patterns = [*list_guarded_entries(path), *list_page_aliases(path)] if path else [""]
            yield PathControl(path, patterns, " and ".join(dict.fromkeys(names)), covers)

    def _list_private_paths(self) -> Iterator[PathControl]:
        options, prefix = self.entry.options, self.route[1] if self.entry.strip_path else ""
        keys = dict.fromkeys(options.private, "private")
        if options.members_path:
            keys[get_members_prefix(options.members_path)] = "members-path"

        for path, key in keys.items():
            is_exact = self.has_exact_private or key != "private"
            entries = [path] if is_exact else list_private_entries(path)
            matcher = PrivatePaths(entries, StripPrefix(prefix) if prefix else None)

            # With `strip-path`, an entry may name a path as the client or as the replica knows it.
            for name in dict.fromkeys((path, path if is_below(path, prefix) else prefix + path)):
                yield PathControl(name, list_private_entries(name), key, matcher.covers, is_private=True)


class Opening(NamedTuple):
    """Requests that get past a control, because they go to a route that lacks it.

    Args:
        address: Their host, and their path or its pattern.
        sample: One of those paths.
        closed: The route that has the control.
        open: The route that lacks it.
    """

    address: str
    sample: str
    control: PathControl
    closed: RouteAccess
    open: RouteAccess


class AccessMap:
    """The routes of all services at one time, with their controls."""

    def __init__(self, services: Mapping[str, ServingService]) -> None:
        self.services = services
        self._owners = RouteOwners(service.entry for service in services.values())
        self.routes = {
            route: RouteAccess(route, entry, services[entry.name].has_exact_private)
            for route, entry in self._owners.by_route.items()
        }

    def find(self, host: str, path: str) -> RouteAccess | None:
        """Return the route that gets a request, or None."""
        return next(self._list_covering(host, path), None)

    def is_open_on_purpose(self, entry: ServiceEntry) -> bool:
        """Return whether a service says `public = true`, or has the sign-in pages of `forward-auth`."""
        return entry.options.public or entry.name in self._auth_services

    def find_openings(self, after: "AccessMap") -> Iterator[Opening]:
        """Yield the paths that are private or protected in this map, and not in the map `after`."""
        changed = {
            name
            for name in self.services.keys() | after.services.keys()
            if _select_access(self.services.get(name)) != _select_access(after.services.get(name))
        }
        routes = (*self.routes.values(), *after.routes.values())

        # A request for any other host meets no change, or the same one as a request for its wildcard.
        for host in sorted({access.route[0] for access in routes if access.entry.name in changed}):
            for prefix in sorted(self._owners.list_paths(host) | after._owners.list_paths(host)):
                old, new = self.find(host, prefix), after.find(host, prefix)
                if old and new and not changed.isdisjoint((old.entry.name, new.entry.name)):
                    for control in old.controls:
                        yield from _check_control(control, old, new, (host, prefix), (self, after))

    def find_leaks(self) -> Iterator[Opening]:
        """Yield the paths that an open service has inside a protected one, or without a host beside one."""
        for (host, prefix), inner in self.routes.items():
            entry = inner.entry
            if not self.services[entry.name].has_site:
                continue

            # A route of a wider host belongs to another site if it gets no request for this host. An entry of
            # `private` for every directory, such as `/**/.git`, is not meant for any path in particular.
            controls = [
                (control, outer)
                for outer in self._list_covering(host, prefix)
                if outer.entry is not entry and self.find(host, outer.route[1]) is outer
                for control in outer.controls
                if "*" not in control.path.lstrip("/").partition("/")[0]
            ]

            if entry.options.is_protected or self.is_open_on_purpose(entry):
                # Neither keeps everybody from a path inside the service, as `private` was meant to.
                controls = [
                    (control, outer)
                    for control, outer in controls
                    if control.is_private and control.path.rstrip("/").startswith(f"{prefix}/")
                ]
            elif not host and self._protected_site and all(control.is_private for control, _ in controls):
                controls.append(self._protected_site)

            for control, outer in controls:
                yield from _check_control(control, outer, inner, (host, prefix), (self,))

    def _list_covering(self, host: str, path: str) -> Iterator[RouteAccess]:
        return filter(None, map(self.routes.get, list_covering_routes((host, path.rstrip("/")))))

    @cached_property
    def _auth_services(self) -> set[str]:
        urls = (URL(service.entry.options.forward_auth) for service in self.services.values())
        return {url.host for url in urls if url.scheme == SERVICE_URL_SCHEME and url.host}

    @cached_property
    def _protected_site(self) -> tuple[PathControl, RouteAccess] | None:
        """A service that protects a whole host, with its protection. A protected `/admin` is no site."""
        sites = (access for (host, prefix), access in self.routes.items() if host and not prefix)
        return next(
            ((control, site) for site in sites for control in site.controls if not control.path), None
        )


def _check_control(
    control: PathControl, closed: RouteAccess, other: RouteAccess, area: RouteKey, maps: tuple[AccessMap, ...]
) -> Iterator[Opening]:
    """Yield an opening if `other` lacks a control of `closed` for a path of `area`.

    Args:
        maps: Their routes below `area` are areas of their own.
    """
    host, prefix = area

    # A user who corrects an entry such as `/a,/b`, as its error advises, opens nothing.
    meant = guess_intended_paths(control.path) if control.is_private and not is_pattern(control.path) else []
    if meant not in ([], [control.path]) and all(other.keeps(control, path) for path in meant):
        return

    for path, pattern in control.list_samples(prefix):
        is_in_area = all(side.find(host, path) is side.find(host, prefix) for side in maps)
        if is_in_area and not other.keeps(control, path):
            yield Opening(format_route((host, pattern)), path, control, closed, other)
            return


def _select_access(service: ServingService | None) -> object:
    """Return all of a service on which the controls of its paths depend."""
    if service is None:
        return None

    entry, options = service.entry, service.entry.options
    protected = {protection.table for protection in list_protections(options)}
    hidden = (options.private, options.members_path, options.protected_upstream_paths)
    return entry.routes, entry.strip_path, protected, hidden
