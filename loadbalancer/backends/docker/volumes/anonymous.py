"""Passes a replica's anonymous volumes from one container to the next, as Docker Compose does.

An anonymous volume comes from `VOLUME` in an image or from `--volume PATH`. The engine names it at random and
ties it to one container, which a deployment removes. An empty marker volume therefore records in its labels
which volumes a replica uses. The load balancer deletes markers, but never a volume that a replica has used.
"""

import json
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from posixpath import normpath

import structlog
from aiodocker import Docker

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import ignore_not_found
from loadbalancer.backends.docker.containers.config import get_labels
from loadbalancer.backends.docker.engine_types import ContainerDetails, VolumeRequest
from loadbalancer.config.image_record import ImageRecord
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.migrations.volumes import migrate_marker_labels
from loadbalancer.util.clock_and_random import wall_time

LABEL_FLEET = "loadbalancer.volume.fleet"
"""The label of a marker. Its value is the fleet name."""
LABEL_REPLICA = "loadbalancer.volume.replica"
"""The label with the replica's process type and number. Its hostname may change when it is scaled to zero."""
LABEL_ORDER = "loadbalancer.volume.order"
"""The label with a marker's sequence number. Labels cannot change, so the highest number is what counts."""
LABEL_IMAGE = "loadbalancer.volume.image"
LABEL_IMAGE_CONTENT = "loadbalancer.volume.image-content"
"""The label with the content digest of that image. It is empty if that is unknown."""
LABEL_MOUNTS = "loadbalancer.volume.mounts"
"""The label with a JSON object that maps mount points to volume names."""

LABEL_SEEDED_MOUNTS = "loadbalancer.seeded.mounts"
"""The label of a container with a JSON list of the named volumes that it mounts although its spec lacks them.
See `seeding`.
"""

ANONYMOUS_NAME_PATTERN = re.compile(r"[0-9a-f]{64}")

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class VolumeMarker:
    """Which anonymous volumes a replica uses.

    Args:
        image: The ID of the image that last used them, or empty if any image may take them over.
        mounts: The volume names, by mount point.
        replica: The value of `LABEL_REPLICA`.
        image_content: The content digest of that image, or empty if it is unknown.
    """

    name: str = ""
    order: int = 0
    image: str = ""
    mounts: dict[str, str] = field(default_factory=dict)
    replica: str = ""
    image_content: str = ""

    def accepts(self, image: ImageRecord | None) -> bool:
        """Return whether the volumes were last used by an image with this content, or suit any image."""
        return not self.image or ImageRecord(self.image, self.image_content or None).has_same_content(image)


def list_anonymous_targets(spec: ServiceSpec, declared: Collection[str]) -> list[str]:
    """Return the mount points at which a container gets an anonymous volume.

    Args:
        declared: The paths that the image declares with `VOLUME`.
    """
    if spec.container_template is not None:  # It lists those of its image too.
        return sorted(_normalize(volume) for volume in spec.all_volumes if ":" not in volume)
    targets = {*declared, *(volume for volume in spec.volumes if ":" not in volume)}
    return sorted(set(map(_normalize, targets)) - collect_configured_targets(spec))


def find_anonymous_mounts(spec: ServiceSpec, details: ContainerDetails) -> dict[str, str]:
    """Return the names of a container's anonymous volumes by mount point, given its inspect data."""
    seeded = _read_seeded_names(details)
    mounts = {
        _normalize(mount["Destination"]): mount["Name"]
        for mount in details.get("Mounts") or ()
        if mount["Type"] == "volume" and mount["Name"] not in seeded
    }
    return {target: mounts[target] for target in list_anonymous_targets(spec, mounts) if target in mounts}


def list_seeded_targets(details: ContainerDetails) -> list[str]:
    """Return the mount points of the writable volumes that a container has although its spec lacks them."""
    seeded = _read_seeded_names(details)
    return [
        _normalize(mount["Destination"])
        for mount in details.get("Mounts") or ()
        if mount.get("Name") in seeded and mount.get("RW", True)
    ]


def _read_seeded_names(details: ContainerDetails) -> set[str]:
    return set(json.loads(get_labels(details).get(LABEL_SEEDED_MOUNTS, "[]")))


def find_unnamed_mounts(details: ContainerDetails) -> dict[str, str]:
    """Like `find_anonymous_mounts`, for a container that Compose has created."""
    # Compose names an inherited volume as a source, so only the engine's random name shows what it is.
    return {
        _normalize(mount["Destination"]): mount["Name"]
        for mount in details.get("Mounts") or ()
        if ANONYMOUS_NAME_PATTERN.fullmatch(mount.get("Name") or "")
    }


def parse_markers(volumes: Iterable[VolumeRequest]) -> list[VolumeMarker]:
    """Return markers, oldest first, given their inspect data."""
    markers = []
    for volume in volumes:
        labels = migrate_marker_labels(volume["Labels"])
        marker = VolumeMarker(
            volume["Name"],
            int(labels[LABEL_ORDER]),
            labels[LABEL_IMAGE],
            json.loads(labels[LABEL_MOUNTS]),
            labels[LABEL_REPLICA],
            labels[LABEL_IMAGE_CONTENT],
        )
        markers.append(marker)
    return sorted(markers, key=lambda marker: marker.order)


def build_handover_marker(
    fleet: str, process: str, details: ContainerDetails, number: int = 1
) -> VolumeRequest | None:
    """Return the marker with which the replica `number` of a process type takes over the anonymous volumes of
    another container, or None if the container has none.

    Args:
        fleet: The fleet name of the service, `FLEET.SERVICE`.
        details: The container's inspect data.
    """
    mounts = find_unnamed_mounts(details)
    # The time outranks the markers of an earlier stay, which count from 1 or from an earlier time.
    order = int(datetime.fromisoformat(details["Created"]).timestamp())
    replica = ReplicaIdentity("", number, process)
    return _build_marker(fleet, replica, order, "", mounts) if mounts else None


def _build_marker(
    fleet: str, replica: ReplicaIdentity, order: int, image: str, mounts: dict[str, str], content: str = ""
) -> VolumeRequest:
    """Return the Engine API request that creates a marker."""
    labels = {
        LABEL_FLEET: fleet,
        LABEL_REPLICA: _format_replica(replica),
        LABEL_ORDER: str(order),
        LABEL_IMAGE: image,
        LABEL_IMAGE_CONTENT: content,
        LABEL_MOUNTS: json.dumps(mounts),
    }
    return {"Name": f"loadbalancer-mounts-{order}-{_format_replica(replica)}.{fleet}", "Labels": labels}


def collect_configured_targets(spec: ServiceSpec) -> set[str]:
    """Return the mount points of the named volumes, the bind mounts and the tmpfs mounts."""
    targets = [volume.split(":")[1] for volume in spec.volumes if ":" in volume]
    targets += [mount.partition(":")[0] for mount in spec.tmpfs]
    return set(map(_normalize, targets))


def _normalize(path: str) -> str:
    return normpath(f"/{path.lstrip('/')}")


class AnonymousVolumes:
    """Remembers the anonymous volumes of a fleet's replicas. All methods may raise `DockerError`.

    Args:
        own_mounts: The anonymous volumes of the load balancer's container, by mount point. In a Compose
            project, the first web replica uses them, because Compose passes them to the container that
            replaces the load balancer.
    """

    def __init__(self, docker: Docker, fleet: str, own_mounts: Mapping[str, str] | None = None) -> None:
        self._docker = docker
        self._fleet = fleet
        self._own_mounts = dict(own_mounts or {})
        self._last_markers: dict[str, VolumeMarker] = {}
        """The newest marker of each replica. No container uses a marker, so a prune may delete it."""

    async def list_binds(self, instance: Instance, declared: Collection[str]) -> list[str]:
        """Return the existing volumes that a new container takes over, each as `NAME:TARGET`.

        One of several replicas takes them over only from a stopped container of the same image. It would
        otherwise share them during each deployment, and they would hide the files of the new image. In a
        Compose project, every replica takes them over.

        Args:
            declared: The paths that the image declares with `VOLUME`.
        """
        spec = instance.version.spec
        targets = list_anonymous_targets(spec, declared)
        if instance.identity.is_job or not (targets or declared or spec.volumes):
            return []

        await self._read_markers(instance.identity)
        marker = self._get_last_marker(instance.identity)
        is_resumed = instance.has_hostname and marker.accepts(instance.version.image_record)
        if not (instance.inherits_volumes or is_resumed or spec.container_template):
            return []

        mounts = marker.mounts
        if spec.container_template and instance.identity.number == 1 and not instance.identity.is_worker:
            mounts = mounts | {target: name for target, name in self._own_mounts.items() if target in targets}

        binds = []
        for target, name in mounts.items():
            exists = await self._exists(name)
            if target in targets and exists:
                binds.append(f"{name}:{target}")
            elif target in targets:
                log.warning(
                    "volume was removed",
                    code=LogCode.VOLUME_MISSING,
                    replica=instance.identity.hostname,
                    volume=name,
                    reason=f"{target} starts with a new volume",
                )
            elif exists:
                _log_unused(instance.identity, target, name)
        return binds

    async def record(self, instance: Instance, details: ContainerDetails) -> None:
        """Make the anonymous volumes of a container those of its replica, given its inspect data."""
        mounts = find_anonymous_mounts(instance.version.spec, details)
        if instance.identity.is_job or not mounts:
            return
        markers = await self._read_markers(instance.identity)
        previous = self._get_last_marker(instance.identity)
        mounts = previous.mounts | mounts  # A rollback may need a volume that this image does not declare.
        image = details["Image"]
        content = instance.version.image_content_digest or ""
        if markers and (previous.mounts, previous.image, previous.image_content) == (mounts, image, content):
            return

        config = _build_marker(self._fleet, instance.identity, previous.order + 1, image, mounts, content)
        await engine_api.create_volume(self._docker, config)
        self._last_markers[_format_replica(instance.identity)] = parse_markers([config])[0]
        for marker in markers:
            with ignore_not_found():
                await engine_api.remove_volume(self._docker, marker.name)
        for target, volume in previous.mounts.items():
            if mounts[target] != volume and await self._exists(volume):
                _log_unused(instance.identity, target, volume)

    async def list_mounts(self) -> dict[ReplicaIdentity, dict[str, str]]:
        """Return each replica's existing volumes by mount point. The identities have no hostname."""
        filters = {"label": [f"{LABEL_FLEET}={self._fleet}"]}
        listed = await engine_api.list_volumes(self._docker, filters=filters)
        mounts_by_replica = {}
        for marker in parse_markers(listed):
            process, _, number = marker.replica.rpartition("-")
            existing = {target: name for target, name in marker.mounts.items() if await self._exists(name)}
            mounts_by_replica[ReplicaIdentity("", int(number), process)] = existing
        return mounts_by_replica

    async def assign(self, replica: ReplicaIdentity, mounts: dict[str, str]) -> None:
        """Make a replica's next container take over the given volumes, unless the replica has its own."""
        if not await self._read_markers(replica):
            # The time avoids the name of a marker that was copied from another server without its labels.
            config = _build_marker(self._fleet, replica, int(wall_time()), "", mounts)
            await engine_api.create_volume(self._docker, config)

    async def _read_markers(self, replica: ReplicaIdentity) -> list[VolumeMarker]:
        """Return a replica's markers, oldest first. There are several only after an interrupted `record`."""
        filters = {"label": [f"{LABEL_FLEET}={self._fleet}", f"{LABEL_REPLICA}={_format_replica(replica)}"]}
        listed = await engine_api.list_volumes(self._docker, filters=filters)
        markers = parse_markers(listed)
        if markers:
            self._last_markers[_format_replica(replica)] = markers[-1]
        return markers

    def _get_last_marker(self, replica: ReplicaIdentity) -> VolumeMarker:
        return self._last_markers.get(_format_replica(replica), VolumeMarker())

    async def _exists(self, name: str) -> bool:
        with ignore_not_found():
            await engine_api.inspect_volume(self._docker, name)
            return True
        return False


def _format_replica(replica: ReplicaIdentity) -> str:
    return f"{replica.process}-{replica.number}"


def _log_unused(replica: ReplicaIdentity, target: str, volume: str) -> None:
    log.warning(
        "volume is no longer used",
        code=LogCode.VOLUME_UNUSED,
        replica=replica.hostname,
        volume=volume,
        reason=f"it holds what the replica used to have at {target}",
        remedy=f"if that data is not needed, run: docker volume rm {volume}",
    )
