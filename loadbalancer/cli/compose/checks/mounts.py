"""Describes the mounts of services and of containers in the same terms, so that they can be compared."""

from collections.abc import Iterable

from loadbalancer.backends.docker.volumes.anonymous import ANONYMOUS_NAME_PATTERN
from loadbalancer.cli.compose.reading.model import Model, unescape
from loadbalancer.cli.compose.reading.project import Container
from loadbalancer.config.container_template import list_volumes
from loadbalancer.config.values.mounts import Mount, list_data_mounts


def list_planned_mounts(model: Model, service: str) -> list[Mount]:
    """Return the mounts in a service's `volumes`, with the names that the engine has for the volumes."""
    volumes = []
    for volume in model["services"][service].get("volumes", ()):
        source = volume.get("source")
        if volume["type"] == "volume" and source:
            source = model["volumes"][source]["name"]
        if volume["type"] in ("bind", "volume"):
            mode = "ro" if volume.get("read_only") else "rw"
            volumes.append(f"{source}:{volume['target']}:{mode}" if source else volume["target"])
    return list_data_mounts(unescape(volumes))


def list_container_mounts(containers: Iterable[Container]) -> list[Mount]:
    """Return the distinct mounts of containers. An inherited anonymous volume has no source here either."""
    mounts = (
        mount._replace(source="") if ANONYMOUS_NAME_PATTERN.fullmatch(mount.source) else mount
        for container in containers
        for mount in list_data_mounts(list_volumes(container["Config"], container["HostConfig"]))
    )
    return [*dict.fromkeys(mounts)]


def collect_written_sources(mounts: Iterable[Mount]) -> set[str]:
    """Return the named volumes and the host's paths to which the mounts can write."""
    return {mount.source for mount in mounts if mount.source and mount.is_writable}


def describe_source(mount: Mount) -> str:
    if not mount.source:
        return "an anonymous volume"
    return mount.source if mount.source.startswith("/") else f"the volume {mount.source}"
