"""Looks at a service's folders to find what a switch to another version does to its data."""

from collections.abc import Sequence

from loadbalancer.api.plan import PlanNote
from loadbalancer.artifacts.folder_manager import FolderData
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.control import data_notes
from loadbalancer.errors import LoadBalancerError
from loadbalancer.fleet.fleet import Fleet


async def compare_folders(
    fleet: Fleet, running: ServiceSpec, new: str, persistent: Sequence[str]
) -> FolderData:
    """Compare the folder of `running` with the folder `new`, whose name is empty until it is uploaded."""
    if running.files == new or not (running.files or persistent):
        return FolderData()
    static = [directory for _, directory in running.static]
    return await fleet.folders().compare_data(running.files, new, persistent, static)


async def check_switch(
    fleet: Fleet, running: ServiceSpec, new: ServiceSpec, persistent: Sequence[str]
) -> list[PlanNote]:
    """Return the warnings for `deploy` and `rollback`. These have no plan, so their switch has begun."""
    notes = [*data_notes.check_detached_volumes("", running, new, running)]
    try:
        if running.files:
            persistent = fleet.folders().with_held_paths(persistent)
        data = await compare_folders(fleet, running, new.files, persistent)
    except LoadBalancerError as error:
        message = f"cannot check whether files are left behind: {error}"
        return [*notes, PlanNote(service="", code="leaves_files", message=message)]
    notes += data_notes.check_folder_data("", persistent, data)
    return [{**note, "needs_confirmation": False} for note in notes]
