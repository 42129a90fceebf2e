"""Makes the sample follow `up --build` and `down --volumes` of the repository's Compose file.

Compose knows nothing of the replicas or of the saved state, which lives in volumes that the load balancer
creates. The load balancer therefore finds out at its start what Compose has done:

- The file names the image that it builds. A new build of that image is deployed like a changed option.
- The state directory is a volume of Compose, and holds a random ID that is saved with the state. If the two
  differ, the volume has been deleted, and the sample starts over.

The state itself cannot live in that volume, because standbys share it, and a user's application must outlive
`down --volumes`. A state without an ID, as after an upgrade, is never reset.
"""

import os
from pathlib import Path

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.config.services import is_sample_or_variant
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import DesiredServiceList
from loadbalancer.util.clock_and_random import new_token
from loadbalancer.util.private_files import write_atomically

BUILT_IMAGE_VARIABLE = "LOADBALANCER_BUILT_IMAGE"
"""The tag of the sample's image. Only `docker-compose.yml` sets it."""

VOLUME_ID_FILE = "volume-id"


def get_built_image() -> str:
    """Return the tag that the repository's Compose file builds, or "" if that file is not in use."""
    return os.environ.get(BUILT_IMAGE_VARIABLE, "")


def identify_volume(state_folder: Path) -> str:
    """Return the ID of the volume at `state_folder`, which gets one at its first use.

    Return "" if the ID cannot be read or stored. A full or read-only disk must not pass for a new volume.
    """
    file = state_folder / VOLUME_ID_FILE
    try:
        if not file.exists():
            write_atomically(file, new_token(8).encode())
        return file.read_text(encoding="ascii").strip()
    except (OSError, UnicodeDecodeError):
        return ""


def has_only_sample(services: DesiredServiceList, default: DesiredService) -> bool:
    """Return whether discarding a saved state would lose nothing but a sample's replicas and versions.

    Args:
        default: The state of the unnamed service.
    """
    # A recovered copy may be older than the deployment of an application.
    if services.recovery or default.recovery:
        return False
    if services.retired or services.projects != {DEFAULT_SERVICE: ""}:
        return False

    # A version that has failed cannot return, so it is no loss.
    usable = {*default.served, *default.serving_versions}
    return all(is_sample_or_variant(version.spec) for version in default.versions if version.number in usable)
