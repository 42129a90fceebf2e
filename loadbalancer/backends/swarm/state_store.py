"""Persists the desired state in Swarm configs, which all managers share. See `docker.state.store`."""

import json
from base64 import urlsafe_b64decode
from collections.abc import Mapping
from hashlib import sha256

from aiodocker import Docker

from loadbalancer.backends.docker.client import ignore_not_found
from loadbalancer.backends.docker.state.store import (
    LABEL_DOCUMENT,
    LABEL_ORDER,
    EngineStateObject,
    parse_sequence,
)
from loadbalancer.migrations.state_records import RECORD_LABELS, StateRecord

MAX_FLEET_NAME_LENGTH = 34
"""Maximum length of the fleet name within a config or service name, which is limited to 63 characters."""


def shorten_fleet_name(fleet: str) -> str:
    """Return the fleet name, truncated and made unique with a hash suffix if it is too long."""
    if len(fleet) <= MAX_FLEET_NAME_LENGTH:
        return fleet
    return f"{fleet[: MAX_FLEET_NAME_LENGTH - 9]}-{sha256(fleet.encode()).hexdigest()[:8]}"


class ConfigObjectStore:
    """Stores the desired state as the contents of Swarm configs. Implements `StateObjectStore`.

    Args:
        labels: Additional labels for every config.
    """

    def __init__(self, docker: Docker, fleet: str, labels: Mapping[str, str]) -> None:
        self._docker = docker
        self._fleet = fleet
        self._labels = labels

    async def list_objects(self) -> list[EngineStateObject]:
        listed = await self._docker.configs.list(filters={"label": f"{LABEL_DOCUMENT}={self._fleet}"})
        return [
            EngineStateObject(
                config["ID"],
                parse_sequence(config["Spec"]["Labels"]),
                urlsafe_b64decode(config["Spec"]["Data"]).decode(errors="replace"),
            )
            for config in listed
        ]

    async def put(self, sequence: int, payload: str) -> None:
        labels = {**self._labels, LABEL_DOCUMENT: self._fleet, LABEL_ORDER: str(sequence)}
        await self._docker.configs.create(
            f"loadbalancer-{shorten_fleet_name(self._fleet)}-document-{sequence}", payload, labels=labels
        )

    async def remove(self, stored: EngineStateObject) -> None:
        with ignore_not_found():
            await self._docker.configs.delete(stored.id)

    async def list_records(self) -> dict[str, StateRecord]:
        """Return the fleet's records by the ID of their config. May raise `DockerError`."""
        return {
            config["ID"]: StateRecord(
                config["Spec"]["Labels"], json.loads(urlsafe_b64decode(config["Spec"]["Data"]))
            )
            for label in RECORD_LABELS
            for config in await self._docker.configs.list(filters={"label": f"{label}={self._fleet}"})
        }
