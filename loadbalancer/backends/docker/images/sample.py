"""Selects the sample's image if several clones of the repository share an engine.

The repository's Compose file gives each build two tags: the project's name, and `latest`, which is the
default of `--image`. The configuration keeps naming `latest`. A changed `--image` would be deployed, and
would replace an application that a user has deployed in place of the sample.
"""

import os

from aiodocker import Docker

from loadbalancer.backends.docker.images.resolver import inspect_image, parse_repository
from loadbalancer.config.service_spec import ServiceSpec

PROJECT_IMAGE_VARIABLE = "LOADBALANCER_PROJECT_IMAGE"
"""The name of this project's own build of the sample. Only `docker-compose.yml` sets it."""

_COMPOSE_LABEL_PREFIX = "com.docker.compose."
"""Which of these labels an image has depends on whether Compose has used BuildKit."""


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
