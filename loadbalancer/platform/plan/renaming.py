"""Reads `renamed-from`, and lists the services from which a new one may have been renamed. No I/O.

Data belongs to a service's name, and a name and its volumes belong to a project. A new name therefore starts
without data, unless `renamed-from` says where the data is.
"""

from collections.abc import Collection

from loadbalancer.config.values.data_paths import FormerName
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry


def get_former_name(entry: ServiceEntry) -> FormerName | None:
    text = entry.options.renamed_from
    return FormerName.parse(text, entry.project) if text else None


def format_key(entry: ServiceEntry, former: FormerName) -> str:
    """Return the line with which the table of `entry` takes over the data of `former`."""
    return f'renamed-from = "{former.format(entry.project)}"'


def is_known(state: DesiredServiceList, name: str) -> bool:
    """Return whether a service of this name exists, or has been removed but not forgotten."""
    return name in state.projects or name in state.retired


def list_candidates(state: DesiredServiceList, entry: ServiceEntry, names: Collection[str]) -> list[str]:
    """Return the services from which a new service may have been renamed.

    These are the removed services, and those that are no longer among the `names` in the project's file.
    """
    return [
        name
        for name, project in state.projects.items()
        if name not in (entry.name, *names) and (name in state.retired or project == entry.project)
    ]
