"""Chooses the count of the services whose configuration leaves out `replicas`. No I/O.

Several replicas split a program's own files, or overwrite each other's. So a new service gets one if it
belongs to a project or declares data. Any other new service gets `DEFAULT_REPLICAS`. An existing one keeps
its count, unless it is the sample.

The state omits a count that equals `DEFAULT_REPLICAS`, so that constant cannot change without a migration.
"""

from collections.abc import Iterable

from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.platform.state.service_list import (
    DesiredServiceList,
    LoadedConfig,
    ServiceEntry,
    index_by_name,
)


def choose_counts(entries: Iterable[ServiceEntry], state: DesiredServiceList) -> list[ServiceEntry]:
    """Return `entries` with the counts that they get in `state`."""
    # The options in effect come last, because a failed change has set no count.
    existing = index_by_name((*state.wanted, *state.services))

    chosen = []
    for entry in entries:
        if entry.has_default_count:
            count = min(_choose_count(entry, existing.get(entry.name)), entry.options.max_replicas)
            options = entry.options.model_copy(update={"replicas": count})
            entry = entry.model_copy(update={"options": options, "has_default_count": False})
        chosen.append(entry)
    return chosen


def choose_loaded_counts(loaded: LoadedConfig, state: DesiredServiceList) -> LoadedConfig:
    return loaded.model_copy(update={"services": tuple(choose_counts(loaded.services, state))})


def _choose_count(entry: ServiceEntry, old: ServiceEntry | None) -> int:
    options = entry.options
    if _is_sample(entry) and not options.data_paths:
        return options.replicas

    # A service that waits for its first upload has a count of 0. So has one that its user has switched off.
    if old is not None and old.options.replicas and (_has_program(old) or not _has_program(entry)):
        return old.options.replicas

    needs_one = (entry.project or options.data_paths) and not options.upstream
    return 1 if needs_one else options.replicas


def _is_sample(entry: ServiceEntry) -> bool:
    # `is_sample` knows no backend, so it may overlook an image.
    has_image = entry.options.image != ServiceOptions.select().image or entry.options.container_template
    return not (entry.project or has_image) and entry.is_sample


def _has_program(entry: ServiceEntry) -> bool:
    """Return whether the replicas run the user's program. The count of any others says nothing about it."""
    return not (entry.options.upstream or _is_sample(entry))
