"""Docker Compose labels, and detection of a container that will replace the load balancer's own.

To replace a container, Compose creates a new one with `LABEL_REPLACE`, stops and removes the old one, and
then renames and starts the new one, which keeps the label. Source: `recreateContainer` in
pkg/compose/convergence.go, and pkg/api/labels.go, of Compose 2.26 to 2.40.

A replica has Compose labels only if it is a clone of a Compose service, or the sample under the repository's
Compose file. `docker compose up` would remove any other as an orphan.
"""

from collections.abc import Iterable, Mapping

LABEL_PROJECT = "com.docker.compose.project"
LABEL_SERVICE = "com.docker.compose.service"
LABEL_VOLUME = "com.docker.compose.volume"
LABEL_ONE_OFF = "com.docker.compose.oneoff"
LABEL_CONFIG_HASH = "com.docker.compose.config-hash"
LABEL_IMAGE = "com.docker.compose.image"
LABEL_CONTAINER_NUMBER = "com.docker.compose.container-number"
"""The container's number within its service, from 1. A replacement gets the same number."""

LABEL_REPLACE = "com.docker.compose.replace"
"""Identifies the container being replaced. Up to Compose 2.38 the value is a container id. Since 2.39 it is
SERVICE-NUMBER or the service's `container_name`, which both containers share.
"""


def has_replacement_name(names: Iterable[str], own_id: str) -> bool:
    """Whether a container has the temporary name of the replacement of `own_id`. Compose 5 omits
    `LABEL_REPLACE` if the new container inherits no volumes, as with `docker compose run`.
    """
    return any(name.startswith(f"/{own_id[:12]}_") for name in names)


def is_replacement(other_labels: Mapping[str, str], own_labels: Mapping[str, str], own_id: str) -> bool:
    """Whether the container with `other_labels` was created by Docker Compose to replace the load balancer's
    own container.
    """
    if LABEL_REPLACE not in other_labels:
        return False
    identity = [own_labels.get(label) for label in (LABEL_PROJECT, LABEL_SERVICE, LABEL_CONTAINER_NUMBER)]
    return other_labels[LABEL_REPLACE] == own_id or (
        None not in identity
        and identity
        == [other_labels.get(label) for label in (LABEL_PROJECT, LABEL_SERVICE, LABEL_CONTAINER_NUMBER)]
    )
