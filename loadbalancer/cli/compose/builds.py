"""Builds a project's images, so that an image whose content is unchanged keeps its ID.

With the containerd image store, even a cached build gives a new ID. That ID would count as a new version of
the web service, and would make some releases of Compose recreate a database.
"""

import json
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from loadbalancer.backends.docker.images import RETAINED_REPOSITORY
from loadbalancer.cli.compose import model as queries
from loadbalancer.cli.compose.connection import SERVICE_LABEL, run_docker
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
    of_containers = _find_images(
        container["Image"]
        for name in services
        for container in found[name]
        if SERVICE_LABEL not in container["Config"]["Labels"]  # No build replaces a load balancer's image.
    )
    try:
        # A build deletes the image whose last tag it takes.
        for number, image in enumerate(of_containers):
            run_docker("tag", image.id, f"{_format_prefix(project)}{number}")
        names = ", ".join(services)
        with ThreadPoolExecutor(1) as executor:
            # These images have tags of their own, so they can be looked up during the build.
            of_versions = executor.submit(_find_retained, project, webs)
            project.run("build", failure=failure, step=(f"building {names}", f"built {names}"))
        for name in {queries.get_image(project.model, service) for service in services}:
            _restore_name(name, [*of_versions.result(), *of_containers])
    finally:
        remove_previous_tags(project)


def _restore_name(name: str, in_use: Sequence[ImageRecord]) -> None:
    for built in _find_images([name]):
        equal = [image.id for image in in_use if image.has_same_content(built)]
        if equal and built.id not in equal:
            run_docker("tag", equal[0], name)


def _find_retained(project: ComposeProject, webs: Iterable[str]) -> list[ImageRecord]:
    ids = []
    for web in webs:
        reference = f"{RETAINED_REPOSITORY}:{get_fleet(project.name, web)}.*"
        ids += run_docker("images", "--quiet", "--no-trunc", f"--filter=reference={reference}").split()
    return _find_images(ids)


def _find_images(names: Iterable[str]) -> list[ImageRecord]:
    """Return the images that exist. The containerd store lets a container outlive its image."""
    unique = [*dict.fromkeys(names)]
    if not unique:
        return []
    try:
        found = json.loads(run_docker("image", "inspect", "--", *unique))
    except CommandError:
        # One missing image fails the whole command.
        return [image for name in unique for image in _find_images([name])] if len(unique) > 1 else []
    return [ImageRecord(details["Id"], compute_content_digest(details)) for details in found]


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
