"""Builds a project's images, so that an image whose content is unchanged keeps its ID.

With the containerd image store, even a cached build gives a new ID. That ID would count as a new version of
the web service, and would make some releases of Compose recreate a database.
"""

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress

from loadbalancer.backends.docker.images import RETAINED_REPOSITORY
from loadbalancer.cli.compose import model as queries
from loadbalancer.cli.compose.connection import run_docker
from loadbalancer.cli.compose.plan import get_fleet
from loadbalancer.cli.compose.project import ComposeProject
from loadbalancer.cli.errors import CommandError
from loadbalancer.config.image_record import ImageRecord, compute_content_digest

_PREVIOUS_REPOSITORY = "loadbalancer-previous"


def build_images(project: ComposeProject, webs: Iterable[str], failure: str) -> None:
    """Run `docker compose build`. Where the result equals an image in use, give the name back to that image.

    Args:
        webs: The web services, whose saved versions count as in use.
        failure: The message of the `CommandError` if the build fails.
    """
    services = [name for name, service in project.model["services"].items() if "build" in service]
    if not services:
        return
    found = project.inspect_services(services)
    of_containers = _find_images(container["Image"] for name in services for container in found[name])
    of_versions = _find_images(image_id for web in webs for image_id in _list_retained(project, web))
    try:
        # A build deletes the image whose last tag it takes.
        for number, image in enumerate(of_containers):
            run_docker("tag", image.id, f"{_format_prefix(project)}{number}")
        names = ", ".join(services)
        project.run("build", failure=failure, step=(f"building {names}", f"built {names}"))
        for name in {queries.get_image(project.model, service) for service in services}:
            _restore_name(name, [*of_versions, *of_containers])
    finally:
        remove_previous_tags(project)


def _restore_name(name: str, in_use: Sequence[ImageRecord]) -> None:
    for built in _find_images([name]):
        equal = [image.id for image in in_use if image.has_same_content(built)]
        if equal and built.id not in equal:
            run_docker("tag", equal[0], name)


def _list_retained(project: ComposeProject, web: str) -> list[str]:
    reference = f"{RETAINED_REPOSITORY}:{get_fleet(project.name, web)}.*"
    return run_docker("images", "--quiet", "--no-trunc", f"--filter=reference={reference}").split()


def _find_images(names: Iterable[str]) -> list[ImageRecord]:
    """Return the images that exist. The containerd store lets a container outlive its image."""
    images = []
    for name in dict.fromkeys(names):
        with suppress(CommandError):
            (details,) = json.loads(run_docker("image", "inspect", "--", name))
            images.append(ImageRecord(details["Id"], compute_content_digest(details)))
    return images


def remove_previous_tags(project: ComposeProject) -> None:
    """Remove the tags with which builds have protected images."""
    prefix = _format_prefix(project)
    listing = run_docker("images", "--format={{.Repository}}:{{.Tag}}", f"--filter=reference={prefix}*")
    for name in listing.split():
        if prefix in name:  # An engine may also list the other names of a matching image.
            # The last tag of an image in use stays. With --force, Podman would remove its containers.
            with suppress(CommandError):
                run_docker("rmi", "--no-prune", name)


def _format_prefix(project: ComposeProject) -> str:
    return f"{_PREVIOUS_REPOSITORY}:{project.name[:100]}."
