"""Recognizes the state that a sample service saved before it had a fleet name of its own. No I/O.

Up to release 1.1.0, the sample services shared the fleet `default`. Under Docker Compose, they shared the
project's fleet up to 1.2.0. That state cannot be moved to the new fleet, because folders, images and running
containers are named after the old one. The user is therefore told how to resume it.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from loadbalancer.migrations.formats import Json

_SAMPLES = ("bookings", "bookings-sqlite", "likes", "ratings")
"""The samples that shared a fleet."""


@dataclass(frozen=True, slots=True)
class FormerFleet:
    """The fleet in which an earlier release ran a sample service, and how to start in that fleet again."""

    name: str
    remedy: str


def get_former_fleet(fleet: str) -> FormerFleet | None:
    """Return the fleet that the sample service of `fleet` used to share, or None for any other fleet."""
    for sample in _SAMPLES:
        if fleet == sample:
            return FormerFleet("default", "to resume it, start again with --fleet default")
        if fleet.endswith(f"-{sample}"):
            return FormerFleet(
                fleet.removesuffix(f"-{sample}"),
                "to resume it, start again with an empty suffix: FLEET_SUFFIX= docker compose …",
            )
    return None


def list_programs(services: Iterable[Json]) -> list[list[object]]:
    """Return the values that tell the sample services apart, given the options of each service."""
    programs: list[list[object]] = []
    for options in services:
        # The releases with a shared fleet had no bundled films.
        command = (options.get("command") or "").removesuffix(" --sample-films")
        env = [variable for variable in options.get("env") or () if not variable.startswith("SAMPLE_FILMS=")]
        programs.append([options.get("image"), command, env])
    return programs
