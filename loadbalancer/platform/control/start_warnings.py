"""Logs the warnings of a change that no command reports, because a start or SIGHUP has made it.

A reload has a plan. A start has none, since no service is open yet, so it compares the saved state.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable

import structlog

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.plan import DATA_NOTE_CODES, PlanNote, format_note
from loadbalancer.artifacts.folders.data_comparison import FolderData
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.platform.plan import renaming
from loadbalancer.platform.plan.change_plan import list_edits
from loadbalancer.platform.plan.checks.sites import list_effect_notes
from loadbalancer.platform.plan.desired_state import DesiredServices, index_by_name
from loadbalancer.platform.plan.effects import ServiceState, compare_services
from loadbalancer.platform.state.config_merge import merge_spec
from loadbalancer.platform.state.desired import DesiredFleet
from loadbalancer.util.time_slicing import yield_if_needed

log = structlog.get_logger(__name__)


def log_warnings(notes: Iterable[PlanNote]) -> None:
    """Log those notes of a plan that are about a side effect."""
    for note in notes:
        if note.get("is_warning") or note["code"] in DATA_NOTE_CODES:
            log.warning("configuration problem", code=LogCode.CONFIG_WARNING, reason=format_note(note))


async def check_start(
    stored: DesiredServices,
    merged: DesiredServices,
    settings: GlobalOptions,
    declining_web: Collection[str],
    load_fleet: Callable[[str], Awaitable[DesiredFleet | None]],
) -> list[PlanNote]:
    """Return the notes about the options that differ from those of the last run.

    Args:
        merged: The `stored` state with these options.
        declining_web: As in `ProjectChangeRequest`.
        load_fleet: Returns the saved state of the named service, or None if it cannot be read.
    """
    edits = {edit["service"]: edit["action"] for edit in list_edits(stored.wanted, merged.wanted)}
    if not (edits and stored.services):
        return []

    before = {entry.name: ServiceState(entry) for entry in stored.services}
    if DEFAULT_SERVICE in before:  # Only its version tells whether it still runs the sample.
        entry = before[DEFAULT_SERVICE].entry
        before[DEFAULT_SERVICE] = ServiceState.from_fleet(entry, await load_fleet(DEFAULT_SERVICE))
    after = {name: state for name, state in before.items() if name not in edits}

    for entry in merged.wanted:
        if (name := entry.name) not in edits:
            continue
        spec = entry.build_settings(settings).settings.service_spec()

        # Reading a saved state takes a while, and is needless for a service that keeps a program of its own.
        may_lose_web = not spec.has_web or ServiceState(entry, spec).serves_sample
        if name in before and may_lose_web and (fleet := await load_fleet(name)) is not None:
            before[name] = ServiceState.from_fleet(before[name].entry, fleet)
            if (running := before[name].spec) is not None:
                spec = merge_spec(fleet.expected_spec or running, spec, running)

        after[name] = ServiceState(entry, spec, declines_web=name in declining_web)
        await yield_if_needed()

    notes = [*list_effect_notes(compare_services(before, after))]

    # A new name starts without the data of a removed one.
    previous = index_by_name(stored.wanted)
    removed = {
        name: FolderData(linked=previous[name].persistent_paths)
        for name, action in edits.items()
        if action == "remove" and previous[name].persistent_paths
    }
    for entry in merged.wanted:
        if edits.get(entry.name) == "add" and entry.raw.renamed_from is None:
            notes += renaming.check_renamed_service(stored, entry, removed, has_version=False)
    return notes
