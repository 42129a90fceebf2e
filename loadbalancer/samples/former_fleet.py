"""Looks for a sample's state in the fleet that `migrations.sample_fleets` names."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.storage import StateStorage
from loadbalancer.migrations.sample_fleets import FormerFleet, get_former_fleet, list_programs
from loadbalancer.platform.state.service_list import DesiredServiceList, LoadedConfig


async def find_former_fleet(
    fleet: str,
    loaded: LoadedConfig,
    open_service_list: Callable[[str], AbstractAsyncContextManager[StateStorage]],
) -> FormerFleet | None:
    """Return the former fleet of `fleet` if it last ran the programs that `loaded` configures.

    Args:
        open_service_list: Opens the storage with the list of services of the named fleet.
    """
    former = get_former_fleet(fleet)
    if former is None:
        return None

    try:
        async with open_service_list(former.name) as storage:
            saved = await DesiredServiceList.load(storage)
    except BackendError:
        # The state of another fleet must not keep this one from starting.
        return None

    if saved is None or _list_programs(saved.given) != _list_programs(loaded):
        return None
    return former


def _list_programs(config: LoadedConfig) -> list[list[object]]:
    return list_programs(entry.options.to_json() for entry in config.services)
