"""Finds the mounts whose data is local to a node, and writes the records of `volume_records`."""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

from aiodocker import Docker
from aiodocker.exceptions import DockerError

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker import compose_labels, engine_api
from loadbalancer.backends.docker.client import CONFLICT, ignore_not_found
from loadbalancer.backends.docker.volumes.compose_names import LABEL_PROJECT
from loadbalancer.backends.fleet_parts import belongs_to
from loadbalancer.backends.swarm import volume_records
from loadbalancer.backends.swarm.client import swarm_call, update_labels
from loadbalancer.backends.swarm.placement import SwarmNode
from loadbalancer.backends.swarm.poller import ClusterSnapshot, SwarmPoller
from loadbalancer.backends.swarm.service_spec import is_named_anonymous_volume, select_anonymous_volumes
from loadbalancer.backends.swarm.volume_records import LocalMounts, VolumeRecord
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.migrations.node_labels import VolumeLabel, list_volume_labels


def select_volume_labels(nodes: Iterable[SwarmNode], fleet: str) -> list[VolumeLabel]:
    """Return the node labels of a load balancer's services. Another one may still need its own."""
    return [
        label._replace(mounts=volume_records.normalize_mounts(label.mounts))
        for label in list_volume_labels({node.id: node.attributes for node in nodes})
        if belongs_to(label.fleet, fleet)
    ]


class LocalVolumes:
    """Keeps track of the nodes that have a fleet's data. All coroutines may raise `DockerError`.

    Args:
        service: The name of the service, or an empty string for the unnamed one.
        lock: All services of the load balancer share it, because they may write the same records.
    """

    def __init__(
        self, docker: Docker, fleet: str, service: str, poller: SwarmPoller, lock: asyncio.Lock
    ) -> None:
        self._docker = docker
        self._fleet = fleet
        self._server_fleet = fleet.removesuffix(f".{service}") if service else fleet
        self._poller = poller
        self._lock = lock

    async def find_local(self, mounts: Iterable[Mapping[str, Any]]) -> LocalMounts:
        """Return the mounts with data, except the volumes that this manager knows to be shared."""
        local = volume_records.select_data_mounts(mounts)
        for name in [source for source in local if not source.startswith("/")]:
            if await self.is_shared(name):
                del local[name]
        return local

    async def is_shared(self, volume: str) -> bool:
        """Return whether this manager knows that a volume has the same contents on every node."""
        with ignore_not_found():
            return volume_records.is_shared_volume(await engine_api.inspect_volume(self._docker, volume))
        return False

    async def check_names(self, mounts: LocalMounts) -> None:
        """Raise `BackendError` if a new, empty volume would take the place of one from before the Swarm.

        Under Compose, the load balancer prefixes a volume's name with the project. In a Swarm, it does not: a
        prefix could replace an existing volume with an empty one, and a manager cannot see the volumes of
        other nodes to rule that out.
        """
        recorded = {record.source for record in self._poller.latest.volumes}
        if not (names := {source for source in mounts if not source.startswith("/")} - recorded):
            return

        volumes = await engine_api.list_volumes(self._docker)
        names -= {volume["Name"] for volume in volumes}
        for volume in volumes:
            labels = volume["Labels"]
            if LABEL_PROJECT in labels and (name := labels.get(compose_labels.LABEL_VOLUME)) in names:
                raise BackendError(
                    f"--volume: in a Swarm, '{name}' would be a new, empty volume; to keep the data from "
                    f"Compose, write '{volume['Name']}' instead, or to start without it, run on every "
                    f"manager: docker volume create {name}",
                    code=ErrorCode.INVALID_VOLUME,
                )

    async def list_anonymous_volumes(self) -> list[str]:
        """Return the names that the replicas' anonymous volumes have. May raise `BackendError`."""
        snapshot = await self.import_labels()
        return select_anonymous_volumes((record.source for record in snapshot.volumes), self._fleet)

    def list_anonymous_targets(self, replica: ReplicaIdentity) -> list[str]:
        """Return the mount points at which a replica has had volumes from `name_anonymous_volumes`."""
        user = volume_records.format_user(self._fleet, replica)
        targets = (
            record.target
            for record in self._poller.latest.volumes
            if user in record.users and is_named_anonymous_volume(record.source)
        )
        return list(dict.fromkeys(targets))

    async def record(self, node_id: str, mounts: LocalMounts, replica: ReplicaIdentity | None = None) -> None:
        """Record that a node has the data of `mounts`. The poller's latest snapshot then shows that."""
        user = volume_records.format_user(self._fleet, replica) if replica else ""
        async with self._lock:
            await self._write(node_id, mounts, user)

    async def import_labels(self) -> ClusterSnapshot:
        """Replace the labels of `migrations.node_labels` with records, and return a snapshot that has them.
        May raise `BackendError`.

        This covers all services at once. One that is down or not open yet may share a volume with this one.
        """
        snapshot = await self._fetch_snapshot()
        if not select_volume_labels(snapshot.nodes.values(), self._server_fleet):
            return snapshot

        async with self._lock:
            for label in select_volume_labels(self._poller.latest.nodes.values(), self._server_fleet):
                if label.mounts:
                    async with swarm_call("record the nodes of the volumes"):
                        await self._replace_label(label)
        return self._poller.latest

    async def import_bare_label(self, replica: ReplicaIdentity, mounts: LocalMounts) -> None:
        """Replace a label that the operator has set for a replica. It does not name the replica's volumes."""
        user = volume_records.format_user(self._fleet, replica)
        for label in select_volume_labels(self._poller.latest.nodes.values(), self._fleet):
            if mounts and label.user == user:
                async with self._lock:
                    await self._replace_label(label._replace(mounts=mounts))

    async def _replace_label(self, label: VolumeLabel) -> None:
        await self._write(label.node_id, label.mounts, label.user)

        # A label that stayed would bring a record back after the operator has removed it.
        await update_labels(self._docker, f"nodes/{label.node_id}", {label.name: None})
        await self._fetch_snapshot()

    async def _write(self, node_id: str, mounts: LocalMounts, user: str) -> None:
        for source, target in mounts.items():
            snapshot = self._poller.latest
            copies = volume_records.select_copies(snapshot.volumes, source)
            record = next((copy for copy in copies if copy.node_id == node_id), None)
            if record is not None and (not user or user in record.users):
                continue

            labels = {volume_records.LABEL_SOURCE: source, volume_records.LABEL_TARGET: target}
            if user:
                labels[volume_records.USER_LABEL_PREFIX + user] = ""

            if record is None:
                node = snapshot.nodes.get(node_id)
                await self._create(VolumeRecord.create(source, node_id, node.name if node else ""), labels)
            else:
                await update_labels(self._docker, f"configs/{record.config_name}", labels)
            await self._fetch_snapshot()

    async def _create(self, record: VolumeRecord, labels: dict[str, str]) -> None:
        content = f"{record.node_id} {record.node_name}"
        try:
            await self._docker.configs.create(record.config_name, content, labels=labels)
        except DockerError as error:
            if error.status != CONFLICT:
                raise

            # Another load balancer, or a call that was cancelled, has created it since the last poll.
            await update_labels(self._docker, f"configs/{record.config_name}", labels)

    async def _fetch_snapshot(self) -> ClusterSnapshot:
        return await self._poller.fetch_snapshot(self._docker)
