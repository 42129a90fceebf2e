"""Builds a project's images, so that an image whose content is unchanged keeps its ID.

With the containerd image store, even a cached build gives a new ID. That ID would count as a new version of
the web service, and would make some releases of Compose recreate a database.

Switching attestations off would also give stable IDs. But they would differ from those of the user's own
builds, and Compose would then recreate the containers.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from loadbalancer.cli.client.containers import run_docker
from loadbalancer.cli.compose.reading import model as queries
from loadbalancer.cli.compose.reading.image import Image, inspect_images
from loadbalancer.cli.compose.reading.observed import ObservedProject
from loadbalancer.cli.compose.reading.project import ComposeProject
from loadbalancer.cli.errors import CommandError
from loadbalancer.config.image_record import compute_content_digest

_PREVIOUS_REPOSITORY = "loadbalancer-previous"


def build_images(project: ComposeProject, observed: ObservedProject) -> None:
    """Run `docker compose build`. If a result equals an image in use, that image gets the name back."""
    services = [name for name, service in project.model["services"].items() if "build" in service]
    if not services:
        return

    containers = [container for name in services for container in observed.list_plain(name)]
    of_containers = sorted({container["Image"] for container in containers})
    try:
        # A build deletes the image whose last tag it takes. The images of versions have tags of their own.
        for number, id in enumerate(of_containers):
            with suppress(CommandError):  # The containerd store lets a container outlive its image.
                run_docker("tag", id, f"{_format_prefix(project)}{number}")

        listed = ", ".join(services)
        project.run(
            "build",
            failure="the build has failed, and nothing was deployed",
            step=(f"building {listed}", f"built {listed}"),
        )

        names = {queries.get_image(project.model, service) for service in services}
        if in_use := [*_list_version_images(observed), *of_containers]:
            images = inspect_images([*names, *in_use])
            for name in names & images.keys():
                _restore_name(name, in_use, images)
    finally:
        if of_containers:
            remove_previous_tags(project)


def _list_version_images(observed: ObservedProject) -> Iterator[str]:
    """Yield the IDs of the images of the saved versions, starting with the current one."""
    for saved in observed.saved.values():
        for version in filter(None, (saved.current_version, *saved.versions)):
            for kind in version.spec.process_types:
                if template := version.spec.for_process(kind).container_template:
                    yield template.image_id


def _restore_name(name: str, in_use: Sequence[str], images: Mapping[str, Image]) -> None:
    content = compute_content_digest(images[name])
    equal = [id for id in in_use if id in images and compute_content_digest(images[id]) == content]
    if equal and images[name]["Id"] != equal[0]:
        run_docker("tag", equal[0], name)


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
