"""Checks and orders the dependencies between services (`depends-on`). No I/O."""

from collections.abc import Collection, Mapping
from graphlib import CycleError, TopologicalSorter

DependencyGraph = Mapping[str, Collection[str]]
"""The names of the services that each service depends on."""


def find_dependency_error(graph: DependencyGraph) -> tuple[str, str] | None:
    """Return a service whose `depends-on` is invalid and the reason, or None if all are valid."""
    for service, dependencies in graph.items():
        for name in dependencies:
            if name not in graph:
                # The service may still run, if this is the configuration that `down` would leave.
                remedy = "correct the name, or take it out of depends-on"
                return service, f"'{name}' would not be among the services ({', '.join(graph)}); {remedy}"
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        cycle = error.args[1][::-1]
        return cycle[0], f"the services depend on each other in a cycle: {' -> '.join(cycle)}"
    return None


def compute_stop_order(graph: DependencyGraph) -> list[list[str]]:
    """Return the services in groups, so that each service comes after all that depend on it.

    In the middle of a configuration change, old and new options may form a cycle or name a service that is
    gone. The members of a cycle stop together.
    """
    remaining = dict(graph)
    groups = []
    while remaining:
        needed = {name for dependencies in remaining.values() for name in dependencies}
        group = [name for name in remaining if name not in needed] or [*remaining]
        groups.append(group)
        for name in group:
            del remaining[name]
    return groups
