"""Reads what earlier releases have recorded about Docker volumes. No I/O."""

import re
from collections.abc import Collection, Mapping, Sequence

_LABEL_IMAGE_CONTENT = "loadbalancer.volume.image-content"
_LABEL_UNFINISHED = "loadbalancer.seeded.unfinished"
_LABEL_CONTAINERS = "loadbalancer.seeded.containers"
_LABEL_FIRST_COPIES = "loadbalancer.seeded.first-copies"


def migrate_marker_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the labels of the marker of a replica's anonymous volumes. Releases up to 1.2.0 did not record
    the content digest of the image, so it is unknown.
    """
    return {_LABEL_IMAGE_CONTENT: "", **labels}


def list_unprefixed_volumes(state: str, release: str) -> set[str]:
    """Return the named volumes in a state that a release up to 1.0.0 has saved. In a Compose project, those
    releases did not add the project's name to them.

    Args:
        release: The release in the label of the state's volume. Those releases set no such label.
    """
    return set() if release else set(re.findall(r'"([^"/:]+):/', state))


def read_first_copies(labels: Mapping[str, str]) -> dict[str, dict[str, str]] | None:
    """Read the marker of an unfinished copy into new volumes. Return None unless release 1.4.0 has made it.

    That release removed the replicas for the copy. It had first copied the directory of each one to a volume
    `VOLUME-HOSTNAME-TOKEN`.

    Returns:
        Those first copies for each new volume, by the hostname of their replica.
    """
    if _LABEL_CONTAINERS in labels:
        return None
    return group_first_copies(labels[_LABEL_UNFINISHED].split(", "), labels[_LABEL_FIRST_COPIES].split(", "))


def group_first_copies(volumes: Collection[str], copies: Sequence[str]) -> dict[str, dict[str, str]]:
    groups: dict[str, dict[str, str]] = {volume: {} for volume in volumes}
    for copy in copies:
        # The name of one volume may start with that of another, as `shop-data-old` does.
        for volume in sorted(volumes, key=len, reverse=True):
            if match := re.fullmatch(rf"{re.escape(volume)}-(.*\D.*)-\w+", copy):
                groups[volume][match[1]] = copy
                break
    return groups
