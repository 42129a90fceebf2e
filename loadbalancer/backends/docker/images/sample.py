"""Selects the sample's image if several clones of the repository share an engine, and labels its replicas.

The repository's Compose file gives each build two tags: the project's name, and `latest`, which is the
default of `--image`. The configuration keeps naming `latest`. A changed `--image` would be deployed, and
would replace an application that a user has deployed in place of the sample.
"""

import os
from collections.abc import Mapping

from aiodocker import Docker

from loadbalancer.backends.docker import compose_labels
from loadbalancer.backends.docker.images.resolver import inspect_image, parse_repository
from loadbalancer.config.service_spec import ServiceSpec

PROJECT_IMAGE_VARIABLE = "LOADBALANCER_PROJECT_IMAGE"
"""The name of this project's own build of the sample. Only `docker-compose.yml` sets it."""

_COMPOSE_LABEL_PREFIX = "com.docker.compose."
"""Which of these labels an image has depends on whether Compose has used BuildKit."""

_SAMPLE_SERVICE = "server"
"""The service of `docker-compose.yml` that builds the sample's image."""


async def select_project_image(docker: Docker, spec: ServiceSpec) -> ServiceSpec:
    """Return `spec` with this project's own build in place of the sample's shared tag."""
    project_image = os.environ.get(PROJECT_IMAGE_VARIABLE)
    if not project_image or spec.image != f"{parse_repository(project_image)}:latest":
        return spec

    # Compose labels what it builds. Any other image has the tag because a user wants it to be served.
    if shared := await inspect_image(docker, spec.image):
        config = shared.get("Config") or {}
        if not any(label.startswith(_COMPOSE_LABEL_PREFIX) for label in config.get("Labels") or ()):
            return spec

    return spec.model_copy(update={"image": project_image})


def build_sample_labels(own_labels: Mapping[str, str], spec: ServiceSpec, number: int) -> dict[str, str]:
    """Return the labels with which `docker compose down --remove-orphans` removes a replica of the sample,
    even after the load balancer was killed. On a running sample, that command stops the replicas first, so
    the log reports them as down.

    A user's own image gets none, because `down --volumes` would then delete its anonymous volumes.
    """
    project_image = os.environ.get(PROJECT_IMAGE_VARIABLE)
    project = own_labels.get(compose_labels.LABEL_PROJECT)
    if not (project and project_image) or parse_repository(spec.image) != parse_repository(project_image):
        return {}

    return {
        compose_labels.LABEL_PROJECT: project,
        compose_labels.LABEL_SERVICE: _SAMPLE_SERVICE,
        compose_labels.LABEL_CONTAINER_NUMBER: str(number),
        compose_labels.LABEL_CONFIG_HASH: "",  # Compose ignores a container without this label.
        # `up` would remove a container with "False", and warn that a stopped one with "True" is an orphan. It
        # compares the exact text, so it leaves any other value alone.
        compose_labels.LABEL_ONE_OFF: "true",
    }
