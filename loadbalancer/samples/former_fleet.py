"""Finds the state that a sample service saved before it had a fleet name of its own.

Up to release 1.1.0, the sample services shared the fleet `default`. Under Docker Compose, they shared the
project's fleet up to 1.2.0. That state cannot be moved to the new fleet, because folders, images and running
containers are named after the old one. The user is therefore told how to resume it.
"""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass

from loadbalancer.config.sample_names import SAMPLE_FLEETS
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.storage import StateStorage
from loadbalancer.platform.plan.desired_state import DesiredServices, LoadedConfig


@dataclass(frozen=True, slots=True)
class FormerFleet:
    """The fleet in which an earlier release ran a sample service, and how to start in that fleet again."""

    name: str
    remedy: str


def get_former_fleet(fleet: str) -> FormerFleet | None:
    """Return the fleet that the sample service of `fleet` used to share, or None for any other fleet."""
    # The variants of the default sample came later, and never shared a fleet.
    for sample in (each.name for each in SAMPLE_FLEETS if each.service):
        if fleet == sample:
            return FormerFleet("default", "to resume it, start again with --fleet default")
        if fleet.endswith(f"-{sample}"):
            return FormerFleet(
                fleet.removesuffix(f"-{sample}"),
                "to resume it, start again with an empty suffix: FLEET_SUFFIX= docker compose …",
            )
    return None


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
            saved = await DesiredServices.load(storage)
    except BackendError:
        # The state of another fleet must not keep this one from starting.
        return None

    if saved is None or _list_programs(saved.given) != _list_programs(loaded):
        return None
    return former


def _list_programs(config: LoadedConfig) -> list[list[object]]:
    """Return the options that tell the sample services apart."""
    programs: list[list[object]] = []
    for entry in config.services:
        # The releases with a shared fleet had no bundled films.
        command = (entry.raw.command or "").removesuffix(" --sample-films")
        env = [variable for variable in entry.raw.env or () if not variable.startswith("SAMPLE_FILMS=")]
        programs.append([entry.raw.image, command, env])
    return programs
