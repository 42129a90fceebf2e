"""Warns of a route table whose requests go to another service, which may belong to any project. No I/O."""

from collections.abc import Collection, Iterator

from loadbalancer.api.findings import Finding
from loadbalancer.config.notices import to_finding
from loadbalancer.config.shadowed_routes import ShadowedKey, find_shadowed_keys
from loadbalancer.platform.plan.change import ChangePlan
from loadbalancer.platform.state.service_list import ServiceEntry


def check_plan(plan: ChangePlan) -> Iterator[Finding]:
    before, after = ([state.entry for state in side.values()] for side in (plan.before, plan.after))
    return check_route_tables(before, after, plan.request.specs.keys())


def check_route_tables(
    before: Collection[ServiceEntry], after: Collection[ServiceEntry], subjects: Collection[str]
) -> Iterator[Finding]:
    """Yield a note for each key of a route table that another service shadows.

    Args:
        before: All services, as they serve now.
        after: All services, as they will serve.
        subjects: The names of the services that the user is working on. The others get a note only if this
            change is its cause.
    """
    if not any(entry.options.route for entry in after):
        return

    known = {*_find_keys(before)}
    for key in _find_keys(after):
        if key not in known or key.service in subjects or key.other in subjects:
            yield to_finding(key.describe())


def _find_keys(entries: Collection[ServiceEntry]) -> list[ShadowedKey]:
    return [*find_shadowed_keys(entries, {entry.name: entry.options for entry in entries})]
