"""Builds a project's images, so that an image whose content is unchanged keeps its ID.

With the containerd image store, even a cached build gives a new ID. That ID would count as a new version of
the web service, and would make some releases of Compose recreate a database.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

from loadbalancer.backends.docker.images import RETAINED_REPOSITORY
from loadbalancer.cli.client.admin_client import CommandError
from loadbalancer.cli.compose import model as queries
from loadbalancer.cli.compose.connection import run_docker
from loadbalancer.cli.compose.plan import get_fleet
from loadbalancer.cli.compose.project import ComposeProject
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
    with _protect(project, of_containers):
        project.run("build", failure=failure)
        for name in {queries.get_image(project.model, service) for service in services}:
            _restore_name(name, [*of_versions, *of_containers])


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


@contextmanager
def _protect(project: ComposeProject, images: Sequence[ImageRecord]) -> Iterator[None]:
    """Tag the images for the duration of the block, because a build deletes one whose last tag it takes.

    The tags are numbered, so that the next run reuses any that are left.
    """
    with ExitStack() as stack:
        for number, image in enumerate(images):
            tag = f"{_PREVIOUS_REPOSITORY}:{project.name[:100]}-{number}"
            run_docker("tag", image.id, tag)
            stack.callback(_untag, tag)
        yield


def _untag(tag: str) -> None:
    # The engine refuses to remove the last tag of an image in use. With --force, Podman would remove the
    # containers too, so such a tag stays.
    with suppress(CommandError):
        run_docker("rmi", "--no-prune", tag)
