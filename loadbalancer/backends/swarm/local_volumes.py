"""Finds the mounts whose data is local to a node, and writes the node labels of `volume_claims`."""

import json
from collections.abc import Iterable, Mapping
from typing import Any

from aiodocker import Docker

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker import compose_labels
from loadbalancer.backends.docker.client import ignore_not_found
from loadbalancer.backends.docker.volumes.compose_names import LABEL_PROJECT
from loadbalancer.backends.swarm import volume_claims
from loadbalancer.backends.swarm.client import update_node
from loadbalancer.backends.swarm.poller import SwarmPoller
from loadbalancer.backends.swarm.service_spec import is_named_anonymous_volume, select_anonymous_volumes
from loadbalancer.backends.swarm.volume_claims import LocalMounts, VolumeClaim
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.instance import ReplicaIdentity

_ANY_JOB = ReplicaIdentity("", 0)


class LocalVolumes:
    """Keeps track of the nodes that have a fleet's data. All coroutines may raise `DockerError`."""

    def __init__(self, docker: Docker, fleet: str, poller: SwarmPoller) -> None:
        self._docker = docker
        self._fleet = fleet
        self._poller = poller

    async def find_local(self, mounts: Iterable[Mapping[str, Any]]) -> LocalMounts:
        """Return the writable mounts, except the volumes that this manager knows to be shared."""
        local = volume_claims.select_writable(mounts)
        for name in [source for source in local if not source.startswith("/")]:
            with ignore_not_found():
                if volume_claims.is_shared_volume(await self._docker._query_json(f"volumes/{name}")):
                    del local[name]
        return local

    async def check_names(self, mounts: LocalMounts) -> None:
        """Raise `BackendError` if a new, empty volume would take the place of one from before the Swarm.

        Under Compose, the load balancer prefixes a volume's name with the project. In a Swarm, it does not: a
        prefix could replace an existing volume with an empty one, and a manager cannot see the volumes of
        other nodes to rule that out.
        """
        claims = volume_claims.list_claims(self._poller.latest.nodes.values())
        claimed = {source for claim in claims for source in claim.mounts}
        if not (names := {source for source in mounts if not source.startswith("/")} - claimed):
            return
        volumes = (await self._docker._query_json("volumes"))["Volumes"] or ()
        names -= {volume["Name"] for volume in volumes}
        for volume in volumes:
            labels = volume["Labels"] or {}
            if LABEL_PROJECT in labels and (name := labels.get(compose_labels.LABEL_VOLUME)) in names:
                raise BackendError(
                    f"--volume: in a Swarm, '{name}' would be a new, empty volume; to keep the data from "
                    f"Compose, write '{volume['Name']}' instead, or to start without it, run on every "
                    f"manager: docker volume create {name}",
                    code=ErrorCode.INVALID_VOLUME,
                )

    def list_anonymous_targets(self, replica: ReplicaIdentity) -> list[str]:
        """Return the mount points at which a replica has had volumes from `name_anonymous_volumes`."""
        return [
            target
            for claim in self._list_claims(replica)
            for source, target in claim.mounts.items()
            if is_named_anonymous_volume(source)
        ]

    async def list_anonymous_volumes(self) -> list[str]:
        """Return the names that the replicas' anonymous volumes have. May raise `BackendError`."""
        snapshot = await self._poller.fetch_snapshot(self._docker)
        claims = volume_claims.list_claims(snapshot.nodes.values())
        return select_anonymous_volumes((name for claim in claims for name in claim.mounts), self._fleet)

    async def list_nodes(self, volume: str) -> set[str]:
        """Return the IDs of the nodes on which a volume has data. May raise `BackendError`."""
        snapshot = await self._poller.fetch_snapshot(self._docker)
        claims = volume_claims.list_claims(snapshot.nodes.values())
        return {claim.node_id for claim in claims if volume in claim.mounts}

    def has_claim(self, replica: ReplicaIdentity) -> bool:
        return bool(self._list_claims(replica))

    async def claim(self, replica: ReplicaIdentity, node_id: str, mounts: LocalMounts) -> None:
        """Record that a node has a replica's data. The poller's latest snapshot then shows the claim."""
        label = volume_claims.format_label(self._fleet, replica)
        known = next((claim.mounts for claim in self._list_claims(replica) if claim.node_id == node_id), {})
        if mounts.items() <= known.items():
            return

        def mutate(spec: dict[str, Any]) -> None:
            labels = spec["Labels"] = spec.get("Labels") or {}
            # The claim of a job only has to lead the first replica to the data of a release command.
            labels.pop(volume_claims.format_label(self._fleet, _ANY_JOB), None)
            labels[label] = json.dumps({**known, **mounts})

        await update_node(self._docker, node_id, mutate)
        await self._poller.fetch_snapshot(self._docker)

    def _list_claims(self, replica: ReplicaIdentity) -> list[VolumeClaim]:
        label = volume_claims.format_label(self._fleet, replica)
        claims = volume_claims.list_claims(self._poller.latest.nodes.values())
        return [claim for claim in claims if claim.label == label]
