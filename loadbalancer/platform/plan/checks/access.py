"""Finds the changes that take requests out of an access control. No I/O.

That happens in two ways, and both are easy to miss. A service loses a key, because a lost line looks like a
deleted one. Or a path moves to another service, which inherits nothing from the first.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from loadbalancer.api.findings import Finding, Kind
from loadbalancer.config.access_controls import (
    ACCESS_CONTROLS,
    Controls,
    list_control_keys,
    select_access,
    select_dropped_access,
)
from loadbalancer.config.lints.paths import guess_intended_paths, is_outside_routes
from loadbalancer.config.options.access_rules import DenyList, Options
from loadbalancer.config.raw_options import RawOptions
from loadbalancer.config.services import format_route
from loadbalancer.config.stored_routes import get_routes, with_routes
from loadbalancer.config.values.path_patterns import is_pattern
from loadbalancer.config.values.route_paths import may_cover
from loadbalancer.platform.plan.change import ChangePlan, Edit
from loadbalancer.platform.plan.effects import Move
from loadbalancer.platform.state.service_list import ServiceEntry
from loadbalancer.proxy.message.private_paths import PrivatePaths


def check_edit(plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    if edit.change is not None and edit.name in plan.before:
        old = plan.before[edit.name].entry
        prefixes = () if old.strip_path else old.paths
        yield from _excuse_samples(
            plan, check_removed_access(edit.name, old.access, edit.entry.access, prefixes)
        )


def check_removed_access(
    service: str, running: Options, wanted: Options, prefixes: Sequence[str] = ()
) -> Iterator[Finding]:
    """Yield a note for each access control that is in effect, and that the `wanted` options lack.

    Args:
        prefixes: The paths of the running service's routes, unless it strips them.
    """
    dropped = select_dropped_access(wanted, running)
    raw = RawOptions(dropped)
    raw.private = _list_unblocked(raw.private, RawOptions(wanted).private, prefixes)

    for control in _describe_controls(dropped):
        text = (
            f"this change removes the access control {control}; unless that is intended, put it back into "
            "the file"
        )
        yield Finding(Kind.LOOSENS_ACCESS, service, text, cost="access")


def check_moved_paths(plan: ChangePlan) -> Iterator[Finding]:
    return _excuse_samples(plan, check_moves(plan.effects.moves))


def _excuse_samples(plan: ChangePlan, findings: Iterable[Finding]) -> Iterator[Finding]:
    """Leave only a warning where the open service runs a sample, which has nothing to protect."""
    for finding in findings:
        service = plan.after.get(finding.service or "")
        yield replace(finding, cost=None) if service and service.is_sample else finding


def check_moves(moves: Iterable[Move]) -> Iterator[Finding]:
    """Yield a note for the paths whose new service lacks an access control of their present one."""
    routes_by_loss: dict[tuple[str, str, str], list[str]] = defaultdict(list)
    for route, old, new in moves:
        if old and new and (controls := _describe_controls(_select_lost_access(route[1], old, new))):
            routes_by_loss[old.name, new.name, ", ".join(controls)].append(format_route(route))

    for (old_name, new_name, lost), routes in routes_by_loss.items():
        text = (
            f"this change takes {', '.join(routes)} from {old_name}, so these access controls no longer "
            f"protect it: {lost}; unless that is intended, give them to {new_name} too"
        )
        yield Finding(Kind.LOOSENS_ACCESS, new_name, text, cost="access")


def _select_lost_access(path: str, old: ServiceEntry, new: ServiceEntry) -> Controls:
    """Return the access controls that `old` has at or below `path`, and that `new` lacks."""
    # A route table that covers the whole path protects it as well as a key of the service would.
    controls = new.access
    for route, table in get_routes(controls).items():
        if may_cover(route, path):
            controls |= table
    dropped = select_dropped_access(controls, old.access)

    # The rules that `old` has for other paths are not lost.
    raw = RawOptions(dropped)
    private = _add_prefixes(new.options.private, new)
    raw.private = _list_unblocked(_add_prefixes(raw.private, old), private, [path])
    tables = {
        route: table
        for route, table in get_routes(dropped).items()
        if may_cover(route, path) or may_cover(path or "/", route)
    }
    return with_routes(dropped, tables)


def _add_prefixes(entries: Sequence[str], service: ServiceEntry) -> list[str]:
    """Return entries of `private` as clients write them. With `strip-path`, each also follows a prefix."""
    prefixes = service.paths if service.strip_path else ()
    return [*entries, *(prefix.rstrip("/") + entry for prefix in prefixes for entry in entries)]


def _list_unblocked(entries: Sequence[str], private: Sequence[str], prefixes: Sequence[str]) -> list[str]:
    """Return the `entries` that block something below `prefixes` which `private` may not block."""
    matcher = PrivatePaths.from_options(private)

    def is_blocked(entry: str) -> bool:
        # Two patterns are compared only as text, at the price of a needless warning when one is rewritten.
        if is_pattern(entry):
            return entry in private
        return matcher is not None and matcher.covers(entry.encode())

    # A user who corrects an entry such as `/a,/b`, as its notice advises, removes nothing.
    return [
        entry
        for entry in dict.fromkeys(entries)
        if not is_outside_routes(entry, prefixes)
        and not is_blocked(entry)
        and not all(map(is_blocked, guess_intended_paths(entry) or [entry]))
    ]


def _describe_controls(controls: Controls) -> list[str]:
    """Return the key of each control. Only a deny list shows its entries, because others may be secret."""
    keys = []
    for name, value in select_access(controls).items():
        entries = f" ({', '.join(value)})" if isinstance(ACCESS_CONTROLS[name], DenyList) else ""
        keys += [key + entries for key in list_control_keys({name: value})]
    return keys
