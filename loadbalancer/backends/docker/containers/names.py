"""Naming of replica containers.

A container is named after its replica's hostname, so that `docker kill Server-1` works as expected. Names are
unique on an engine, which may run several fleets. If an unrelated container has the plain name, the fleet
name is prepended (`shop-Server-1`). A suffix marks any container of a replica other than the serving one.
"""

from aiodocker import Docker

from loadbalancer.backends.docker.client import ignore_not_found
from loadbalancer.backends.docker.containers.config import LABEL_HOSTNAME, get_labels
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.migrations.containers import is_discarded

NEXT_MARKER = "-next-"
"""The name suffix of a replacement container that was started while the old container still had the replica's
hostname.
"""

FORMER_MARKER = "-former-"
"""The name suffix of an old container that is draining after its replacement took over the hostname."""

STOPPED_MARKER = "-stopped-"
"""The name suffix of a container that starts again with the next load balancer."""

LEFT_MARKER = "-left-"
"""The name suffix of a stopped container that has left its replica, until its files have been inspected."""

KEPT_MARKER = "-kept-"
"""The name suffix of such a container if it has data. See `kept_containers`."""

OLD_MARKER = "-old-"
"""The name suffix of such a container if it has no data, or if the loss of its data had consent."""


def has_marker(name: str, container_id: str, *markers: str) -> bool:
    return name.endswith(tuple(marker + container_id[:12] for marker in markers))


def is_kept(details: ContainerDetails) -> bool:
    """Return whether a container has left its replica, with or without data."""
    return has_marker(details["Name"], details["Id"], LEFT_MARKER, KEPT_MARKER, OLD_MARKER)


def format_marked_name(details: ContainerDetails, marker: str) -> str:
    return f"{get_labels(details)[LABEL_HOSTNAME]}{marker}{details['Id'][:12]}"


async def mark_container(docker: Docker, details: ContainerDetails, marker: str) -> ContainerDetails:
    """Give a container a name with a marker, and return its inspect data. Call this in an `engine_call`."""
    name = format_marked_name(details, marker)
    if details["Name"] != f"/{name}":
        with ignore_not_found():
            await docker.containers.container(details["Id"]).rename(name)
    return {**details, "Name": f"/{name}"}


def candidate_names(hostname: str, fleet: str) -> tuple[str, str]:
    """Return the possible names of a replica's container, in order of preference."""
    return hostname, f"{fleet}-{hostname}"


def parse_role(name: str, hostname: str, fleet: str) -> str | None:
    """Return the suffix marker in a container's name, which tells whether the container is serving, new
    or draining.

    The hostname and the fleet name may themselves contain text that looks like a marker.

    Returns:
        An empty string for the serving container, one of the `*_MARKER` constants, or None if the container
        was renamed manually.
    """
    for base in candidate_names(hostname, fleet):
        rest = name.removeprefix(base)
        if rest == "":
            return ""
        for marker in (STOPPED_MARKER, NEXT_MARKER, FORMER_MARKER):
            if name != rest and rest.startswith(marker):
                return marker
    return None


def rank_container(name: str, hostname: str, fleet: str) -> int:
    """Return a sort key for the containers of one replica, based on their names. The serving container sorts
    first.

    If no container is named after the replica's hostname, a rename was interrupted, and the replacement
    container is the one in rotation. A manually renamed container sorts before a draining one.
    """
    roles = ("", STOPPED_MARKER, NEXT_MARKER, None, FORMER_MARKER)
    if is_discarded(name, candidate_names(hostname, fleet)):
        return len(roles)
    return roles.index(parse_role(name, hostname, fleet))
