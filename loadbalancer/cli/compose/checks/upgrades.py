"""Decides whether a load balancer's container stays, whichever release of the command line runs. No I/O.

A replacement interrupts requests. Two people with different releases must therefore not take turns at it.
"""

import hashlib
import json

import loadbalancer
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.containers.config import get_labels
from loadbalancer.cli.compose.reading.definitions import DIGEST_LABEL
from loadbalancer.cli.compose.reading.model import Model, ProjectRefusedError, Service
from loadbalancer.cli.compose.reading.project import Container
from loadbalancer.cli.compose.reading.settings import read_settings
from loadbalancer.migrations.compose import migrate_load_balancer_labels
from loadbalancer.migrations.releases import parse_release

RELEASE_LABEL = "loadbalancer.compose.release"
"""The label with the release of the `up` that has created a load balancer."""

INPUT_LABEL = "loadbalancer.compose.input"
"""The label with a hash of the user's part of the definition. All releases must compute it the same way."""

_INPUT_KEYS = ("ports", "expose", "labels", "container_name", "hostname", "networks", "restart")


def build_labels(model: Model, web: str) -> dict[str, str]:
    """Return the labels from which a later `up` decides, given the model of the plan."""
    values = [web, read_settings(model, web).own, *map(model["services"][web].get, _INPUT_KEYS)]
    digest = hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()
    return {RELEASE_LABEL: loadbalancer.__version__, INPUT_LABEL: digest}


def is_upgrade(own: Container) -> bool:
    """Return whether this release is later than the one that has created the container."""
    return parse_release(loadbalancer.__version__) > parse_release(get_release(own))


def has_definition(own: Container, wanted: Service) -> bool:
    """Return whether a load balancer's container is as the project describes it.

    Raises:
        ProjectRefusedError: It is not, and only a later release knows how to create it.
    """
    labels = get_labels(own)
    release = get_release(own)
    is_later = parse_release(release) > parse_release(loadbalancer.__version__)
    if not is_later or wanted["image"] != own["Config"]["Image"]:
        return bool(labels.get(DIGEST_LABEL) == wanted["labels"][DIGEST_LABEL])
    if labels.get(INPUT_LABEL) != wanted["labels"][INPUT_LABEL]:
        raise ProjectRefusedError(
            f"this edit needs a new container for the load balancer, which release {release} has created; "
            f"upgrade this installation from {loadbalancer.__version__}",
            code=ErrorCode.UNSUPPORTED_BY_SERVER,
        )
    return True


def get_release(own: Container) -> str:
    return migrate_load_balancer_labels(get_labels(own))[RELEASE_LABEL]
