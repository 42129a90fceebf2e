"""Removes what the samples have left in Docker. `docker compose run --rm clean` runs this module.

Compose cannot do this, because it knows nothing of the saved state and the retained images. The same Compose
file can also serve a user's application, so a fleet is removed only if its saved state shows nothing but a
sample, or if the user names it.
"""

import asyncio
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

import click
from aiodocker import Docker

from loadbalancer.api.defaults import get_state_folder
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import (
    connect,
    engine_call,
    inspect_labelled_containers,
    remove_container,
)
from loadbalancer.backends.docker.compose_labels import (
    LABEL_CONFIG_HASH,
    LABEL_PROJECT,
    LABEL_SERVICE,
    LABEL_VOLUME,
)
from loadbalancer.backends.docker.containers.config import LABEL_FLEET, get_container_env, get_labels
from loadbalancer.backends.docker.engine_types import ContainerDetails, ContainerRequest
from loadbalancer.backends.docker.images.resolver import get_tags
from loadbalancer.backends.docker.network import inspect_own_container
from loadbalancer.backends.docker.removal import find_docker_parts, make_container_part, make_engine_part
from loadbalancer.backends.docker.state.store import LABEL_DOCUMENT, VolumeStorage
from loadbalancer.backends.fleet_parts import FleetPart
from loadbalancer.config.sample_names import SAMPLE_FLEETS, SAMPLE_SUFFIXES
from loadbalancer.config.token_files import TOKENS_FOLDER
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.storage import StateCorruptedError
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import STATE_SERVICE_NAME, DesiredServiceList
from loadbalancer.samples.compose import VOLUME_ID_FILE, has_only_sample

# A user may have added other services and volumes to the project.
_SHARED_SERVICES = ("server", "load", "client", "postgresql")
_STATE_VOLUME = "certificates"

_DISPOSABLE_NAMES = {
    TOKENS_FOLDER,
    VOLUME_ID_FILE,
    "failed-commands",
    "known-servers",
    "logs",
    "sessions",
    "static",
    "uploads",
}
"""The entries of the state directory that hold neither a saved state, nor an application's data, nor keys."""

_STOP_SECONDS = 60


@dataclass(frozen=True, slots=True)
class _Project:
    """What the engine has of the Compose project in which this program runs.

    Args:
        image: The image of this program.
        containers: Those that Compose has created, except for this program's own.
        fleets: The fleets that have a saved state or a load balancer, and may belong to the project.
        neighbors: The names of the engine's other projects.
        volumes: The engine's name for each volume, by its name within the project.
    """

    name: str
    image: str
    containers: list[ContainerDetails]
    fleets: set[str]
    neighbors: set[str]
    volumes: dict[str, str]


def may_own_fleet(project: str, fleet: str, neighbors: Iterable[str]) -> bool:
    """Return whether `fleet` is named after `project`, and not after a neighbor with a longer name.

    For example, `shop-likes` is a variant of the project `shop`, unless a second clone has that name.
    """
    longer_names = (name for name in neighbors if len(name) > len(project))
    return fleet.startswith(project) and not any(f"{fleet}-".startswith(f"{name}-") for name in longer_names)


def _get_served_fleet(container: ContainerDetails) -> str:
    """Return the fleet of a load balancer's container, or "" for any other container."""
    if get_labels(container).get(LABEL_SERVICE) != "lb":
        return ""
    return get_container_env(container).get("LB_FLEET", "")


async def _inspect_project(docker: Docker) -> _Project:
    async with engine_call("list the objects of the project"):
        own = await inspect_own_container(docker)
        volumes = await engine_api.list_volumes(docker)
        builds = await engine_api.list_images(docker, filters={"reference": ["loadbalancer-server"]})

    # A container inherits the project's label from an image that Compose has built, but never this label.
    if LABEL_CONFIG_HASH not in get_labels(own):
        raise click.ClickException(
            "Compose has not started this container; run `docker compose run --rm clean`"
        )

    name = get_labels(own)[LABEL_PROJECT]
    containers = [
        container
        for container in await inspect_labelled_containers(docker, LABEL_PROJECT, name)
        if LABEL_CONFIG_HASH in get_labels(container)
        and LABEL_FLEET not in get_labels(container)
        and container["Id"] != own["Id"]
    ]

    # After `down --volumes`, only the tag of its image shows that another clone exists.
    neighbors = {volume["Labels"].get(LABEL_PROJECT, "") for volume in volumes}
    for image in builds:
        tags = (tag.rpartition(":") for tag in get_tags(image))
        neighbors.update(tag for repository, _, tag in tags if repository.endswith("loadbalancer-server"))

    saved = {volume["Labels"].get(LABEL_DOCUMENT, "").partition(".")[0] for volume in volumes}
    fleets = {fleet for fleet in saved if may_own_fleet(name, fleet, neighbors)}
    fleets.update(filter(None, map(_get_served_fleet, containers)))

    own_volumes = {
        volume["Labels"][LABEL_VOLUME]: volume["Name"]
        for volume in volumes
        if volume["Labels"].get(LABEL_PROJECT) == name and LABEL_VOLUME in volume["Labels"]
    }
    return _Project(name, own["Image"], containers, fleets, neighbors, own_volumes)


def _check_backend(project: _Project) -> None:
    """Refuse to stop a load balancer whose saved state this program cannot read."""
    for container in filter(_get_served_fleet, project.containers):
        backend = get_container_env(container).get("LB_BACKEND")
        if backend in ("process", "swarm"):
            raise click.ClickException(
                f"nothing was removed, because the load balancer has LB_BACKEND={backend}, and may run "
                "your own application; stop it with `docker compose down`, and try again"
            )


async def _has_user_files(docker: Docker, project: _Project) -> bool:
    """Return whether the state volume may hold more than the samples have left.

    A fleet of processes keeps its state and its data there, and leaves no other trace in the engine.
    """
    has_failed, output = await _run_in_state_volume(docker, project, ["ls", "-A", "/state"])
    return has_failed or not _DISPOSABLE_NAMES.issuperset(output.splitlines())


async def _remove_tokens(docker: Docker, project: _Project, fleets: Collection[str]) -> None:
    """Remove the generated admin tokens of `fleets`, because the state volume may stay for another fleet."""
    folders = [f"/state/{TOKENS_FOLDER}/{fleet}" for fleet in fleets]
    has_failed, _ = await _run_in_state_volume(docker, project, ["rm", "-rf", "--", *folders])
    if has_failed:
        raise click.ClickException(f"cannot remove the admin tokens from {project.volumes[_STATE_VOLUME]}")


async def _run_in_state_volume(docker: Docker, project: _Project, command: list[str]) -> tuple[bool, str]:
    """Run a command with the state volume at `/state`, if it exists. Return whether the command has failed,
    and its output.
    """
    volume = project.volumes.get(_STATE_VOLUME)
    if volume is None:
        return False, ""

    # Another container has to do it, because this one could not remove a volume that it has mounted.
    config: ContainerRequest = {
        "Image": project.image,
        "Entrypoint": command,
        "Healthcheck": {"Test": ["NONE"]},
        "HostConfig": {
            "NetworkMode": "none",
            "LogConfig": {"Type": "json-file", "Config": {}},
            "Binds": [f"{volume}:/state"],
        },
    }
    async with engine_call(f"open the volume {volume}"):
        container = await engine_api.create_container(docker, config)
        try:
            await container.start()
            has_failed = bool((await container.wait())["StatusCode"])
            return has_failed, "".join(await container.log(stdout=True))
        finally:
            await remove_container(docker, container.id)


async def _find_reason_to_keep(docker: Docker, fleet: str) -> str:
    """Return why a fleet with a sample's name must stay, or "" if it can go."""
    try:
        services = await DesiredServiceList.load(VolumeStorage(docker, f"{fleet}.{STATE_SERVICE_NAME}"))
        default = await DesiredService.load(VolumeStorage(docker, fleet))
    except StateCorruptedError:
        return "its saved state is damaged"

    if services is None:
        return "" if default is None else "its saved state does not list its services"
    return "" if has_only_sample(services, default or DesiredService()) else "it has run more than a sample"


def _make_container_parts(docker: Docker, containers: Iterable[ContainerDetails]) -> list[FleetPart]:
    return [make_container_part(docker, each["Id"], each["Name"], _STOP_SECONDS) for each in containers]


async def _remove_parts(parts: Iterable[FleetPart]) -> None:
    for part in parts:
        await part.remove()
        click.echo(f"removed {part.description}")


async def _remove_fleet(docker: Docker, project: _Project, fleet: str, *, keep_markers: bool) -> None:
    # The load balancer goes first, or it would replace the replicas.
    load_balancers = [container for container in project.containers if _get_served_fleet(container) == fleet]
    await _remove_parts(_make_container_parts(docker, load_balancers))

    async with find_docker_parts(
        get_state_folder(), fleet, _STOP_SECONDS, keep_markers=keep_markers
    ) as parts:
        await _remove_parts(parts)


def _select_volumes(project: _Project, named: Collection[str]) -> set[str]:
    """Return the volumes to remove with the project's fleets, of which `--also` has selected `named`."""
    # A named fleet may have stored its own data in a sample's database.
    samples = project.fleets if project.fleets.isdisjoint(named) else set()

    # The name alone proves nothing, because a user's application can have a volume `postgresql` too.
    used = [fleet.data_volume for fleet in SAMPLE_FLEETS if project.name + fleet.suffix in samples]
    return {project.volumes[name] for name in (_STATE_VOLUME, *used) if name in project.volumes}


async def _list_shared_parts(docker: Docker, project: _Project, volumes: Iterable[str]) -> list[FleetPart]:
    """Return the containers and the network that all fleets of the project can use, and `volumes`."""
    others = [container for container in project.containers if not _get_served_fleet(container)]
    shared = [container for container in others if get_labels(container)[LABEL_SERVICE] in _SHARED_SERVICES]
    parts = _make_container_parts(docker, shared)

    filters = {"label": [f"{LABEL_PROJECT}={project.name}"]}
    async with engine_call("list the objects of the project"):
        networks = await engine_api.list_networks(docker, filters=filters)

    for volume in sorted(volumes):
        remove = partial(engine_api.remove_volume, docker, volume)
        parts.append(make_engine_part(f"volume {volume}", remove))

    # A service that the user has added still needs the network.
    for network in networks:
        if network["Name"] == f"{project.name}_default" and shared == others:
            remove = partial(engine_api.remove_network, docker, network["Id"])
            parts.append(make_engine_part(f"network {network['Name']}", remove))
    return parts


async def _clean_project(names: Collection[str]) -> None:
    async with connect() as docker:
        project = await _inspect_project(docker)
        _check_backend(project)

        samples = {project.name + suffix for suffix in SAMPLE_SUFFIXES}
        named = {f"{project.name}-{name.removeprefix('-')}" for name in names}
        selected = {
            fleet for fleet in samples | named if may_own_fleet(project.name, fleet, project.neighbors)
        }

        kept = dict.fromkeys(project.fleets - selected, "it is not one of the samples")
        for fleet in selected - named:
            if reason := await _find_reason_to_keep(docker, fleet):
                kept[fleet] = reason

        for fleet in sorted(selected - kept.keys()):
            await _remove_fleet(docker, project, fleet, keep_markers=bool(kept))

        await _remove_tokens(docker, project, selected - kept.keys())

        if not kept:
            volumes = set() if await _has_user_files(docker, project) else _select_volumes(project, named)
            await _remove_parts(await _list_shared_parts(docker, project, volumes))

            for volume in sorted(set(project.volumes.values()) - volumes):
                click.echo(f"The volume {volume} stays, because it may hold your own data.")
                click.echo(f"  To delete it, run: docker volume rm {volume}")

    for fleet, reason in sorted(kept.items()):
        click.echo(f"The fleet {fleet} stays, because {reason}.")
        if (name := fleet.removeprefix(f"{project.name}-")) != fleet:
            click.echo(f"  To remove it too, run: docker compose run --rm clean --also {name}")
        else:
            click.echo(f"  To remove it too, stop it, and run: docker compose run --rm lb destroy {fleet}")

    if kept:
        click.echo(
            "The project's volumes, database and network stay too, because such a fleet may need them."
        )
    else:
        click.echo(
            "The samples are removed. The images that Compose has built or pulled stay for the next start."
        )


@click.command()
@click.option(
    "--also",
    "names",
    metavar="NAME",
    multiple=True,
    help="Also remove the fleet with FLEET_SUFFIX=-NAME, whatever it has run.",
)
def clean(names: Sequence[str]) -> None:
    """Stop this project's samples, and remove their containers, saved state, data and retained images."""
    try:
        asyncio.run(_clean_project(names))
    except BackendError as error:
        raise click.ClickException(str(error)) from None


def main() -> None:
    """Run `clean` under the name by which users know it."""
    clean(prog_name="docker compose run --rm clean")


if __name__ == "__main__":
    main()
