"""The names of the samples. The files in `server` set them, and tests compare the two."""

from typing import NamedTuple


class SampleFleet(NamedTuple):
    """One way to run a sample, with a fleet of its own.

    Args:
        name: The value of `fleet` in its `fleet.toml`. `FLEET_SUFFIX` in its env file is a hyphen and this.
        service: The sample that `SERVICE` selects, or "" for the default one.
        data_volume: The Compose volume with its database, if it has one.
    """

    name: str
    service: str = ""
    data_volume: str = ""

    @property
    def suffix(self) -> str:
        return f"-{self.name}"


SAMPLE_FLEETS = (
    SampleFleet("bookings", "bookings", data_volume="postgresql"),
    SampleFleet("bookings-sqlite", "bookings", data_volume="bookings"),
    SampleFleet("coursework"),
    SampleFleet("likes", "likes"),
    SampleFleet("ratings", "ratings"),
)

SAMPLE_SERVICES = tuple(sorted({fleet.service for fleet in SAMPLE_FLEETS if fleet.service}))
"""The samples besides the default one. Each has a page and a client."""

SAMPLE_SUFFIXES = ("", *(fleet.suffix for fleet in SAMPLE_FLEETS))
"""The values of `FLEET_SUFFIX`, including none."""
