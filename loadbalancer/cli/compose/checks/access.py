"""Asks before a web service loses its access controls at a time when no load balancer could refuse that."""

from collections.abc import Collection, Iterator

from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.plan import PlanNote
from loadbalancer.config.options.access_rules import Options
from loadbalancer.config.raw_options import RawOptions, list_effective_protections
from loadbalancer.config.stored_routes import get_routes
from loadbalancer.config.values.route_paths import is_below, normalize_table_name


def list_protected_paths(options: Options) -> list[str]:
    """Return the path of each protected route table, and `/` if the whole service is protected."""
    tables = {**get_routes(options), "/": options}
    return [normalize_table_name(path) for path, table in tables.items() if list_effective_protections(table)]


def list_closed_paths(options: Options) -> tuple[str, ...]:
    """Like `list_protected_paths`, with the entries of `private`."""
    return (*list_protected_paths(options), *RawOptions(dict(options)).private)


def check_new_load_balancer(web: str, options: Options, closed_before: Collection[str]) -> Iterator[PlanNote]:
    """Yield a question if a web service lacks a control that it had before `down`, or before an upgrade."""
    closed = list_closed_paths(options)
    opened = [path for path in closed_before if not any(is_below(path, other) for other in closed)]
    if opened:
        listed = "the whole site" if "/" in opened else ", ".join(opened)
        text = f"this change opens {listed}, which an access control has protected so far"
        yield Finding(
            Kind.WARNING, web, text, ["unless that is intended, put it back"], cost="access"
        ).to_note()


def check_removal(web: str, options: Options) -> Iterator[PlanNote]:
    """Yield a question about the `down` of a web service with `ports`, which Compose would then publish."""
    if list_closed_paths(options):
        text = "the next `up` has Compose run it without a load balancer, and so without access controls"
        remedy = f"to keep it closed, first remove {web} or its `ports` from the files"
        yield Finding(Kind.WARNING, web, text, [remedy], cost="access").to_note()
