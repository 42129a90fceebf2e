"""Persists the desired state in the Docker Engine, as a sequence of volumes or Swarm configs.

Volumes and configs cannot be modified, so each write creates two objects with the next sequence numbers: the
fallback copy and the primary copy. The previous objects are removed only afterwards, so one always exists.

The state is compressed and base64-encoded so that listing the objects does not expose a password by accident.
This is not encryption: anyone with access to the engine can decode it, just as they can read a replica's
environment.
"""

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Protocol
from zlib import compress, decompress, error

from aiodocker import Docker

from loadbalancer import __version__
from loadbalancer.backends.docker import client, engine_api
from loadbalancer.backends.docker.client import (
    engine_call,
    ignore_not_found,
    remove_container,
)
from loadbalancer.backends.docker.containers.config import (
    LABEL_FLEET,
    LABEL_RELEASE,
    get_container_env,
    get_labels,
)
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.backends.docker.state.copy import StateCopy
from loadbalancer.fleet.model.storage import StateCorruptedError, StateStorage
from loadbalancer.migrations.state_records import RECORD_LABELS, StateRecord, convert_records

LABEL_DOCUMENT = "loadbalancer.document"
"""The label of a volume or Swarm config that holds the desired state. The value is the fleet name."""
LABEL_ORDER = "loadbalancer.document.order"
"""The label with a state object's sequence number, starting at 1. The object with the highest number holds
the current state.
"""
LABEL_TEXT = "loadbalancer.document.text"


@dataclass(frozen=True, slots=True)
class EngineStateObject:
    """A Docker volume or Swarm config that holds one revision of the desired state.

    Args:
        id: The object's ID or name.
        payload: The compressed and base64-encoded state.
        release: The load balancer release that wrote the object, or an empty string if it names none.
    """

    id: str
    sequence: int
    payload: str = field(repr=False)
    release: str = ""


class StateObjectStore(Protocol):
    """The interface to the Docker volumes or Swarm configs that hold a fleet's desired state. All methods may
    raise `DockerError`.
    """

    async def list_objects(self) -> list[EngineStateObject]:
        """Return all state objects of the fleet."""

    async def put(self, sequence: int, payload: str) -> None:
        """Create a state object with the given sequence number and encoded state."""

    async def remove(self, stored: EngineStateObject) -> None:
        """Remove a state object, if it still exists."""


class EngineStateStore:
    """Reads and writes the serialized desired state through a `StateObjectStore`."""

    def __init__(self, object_store: StateObjectStore) -> None:
        self._object_store = object_store

    async def read(self) -> str:
        """Return the saved state, or an empty string if there is none.

        Raises:
            BackendError: The engine is unreachable, or the state is corrupted.
        """
        async with engine_call("read the saved state"):
            objects = await self._object_store.list_objects()
        if (text := decode_newest(objects)) is None:
            raise StateCorruptedError(f"{_sort_newest_first(objects)[0].id} has lost its contents")
        return text

    async def read_fallback(self) -> str:
        async with engine_call("read the saved state"):
            objects = await self._object_store.list_objects()
        return decode_fallback(objects)

    async def read_with_release(self) -> tuple[str, str]:
        """Return the saved state and the release that has written it. Each is "" if it is unknown."""
        async with engine_call("read the saved state"):
            objects = await self._object_store.list_objects()
        return decode_newest(objects) or "", _sort_newest_first(objects)[0].release if objects else ""

    async def write(self, text: str) -> None:
        """Replace the saved state, or delete it if `text` is empty. May raise `BackendError`."""
        async with engine_call("save the desired state"):
            previous = await self._object_store.list_objects()
            if text:
                sequence = 1 + max((stored.sequence for stored in previous), default=0)
                payload = urlsafe_b64encode(compress(text.encode())).decode()
                await self._object_store.put(sequence, payload)
                await self._object_store.put(sequence + 1, payload)
            for stored in previous:
                await self._object_store.remove(stored)


def decode_newest(objects: list[EngineStateObject]) -> str | None:
    """Return the state text from the object with the highest sequence number. Return an empty string if there
    are no objects, or None if the text cannot be decoded.
    """
    return _decode(_sort_newest_first(objects)[0]) if objects else ""


def decode_fallback(objects: list[EngineStateObject]) -> str:
    """Return the newest state text that can be decoded apart from the primary copy, or an empty string."""
    return next(filter(None, map(_decode, _sort_newest_first(objects)[1:])), "")


def _sort_newest_first(objects: list[EngineStateObject]) -> list[EngineStateObject]:
    return sorted(objects, key=lambda stored: stored.sequence, reverse=True)


def _decode(stored: EngineStateObject) -> str | None:
    try:
        return decompress(urlsafe_b64decode(stored.payload)).decode() or None
    except (ValueError, error):
        return None


def parse_sequence(labels: dict[str, str]) -> int:
    """Return the sequence number in an object's labels, or 0 if it is missing or invalid."""
    sequence = labels.get(LABEL_ORDER, "")
    return int(sequence) if sequence.isdecimal() else 0


def _build_name_pattern(fleet: str) -> str:
    """Return a regular expression, valid in Python and in Docker's filters, for a fleet's state volumes."""
    return f"^loadbalancer-document-([0-9]+)-{fleet.replace('.', '[.]')}$"


class VolumeObjectStore:
    """Stores the desired state in the labels of empty Docker volumes, because `docker system prune` does not
    remove those.
    """

    def __init__(self, docker: Docker, fleet: str) -> None:
        self._docker = docker
        self._fleet = fleet

    async def list_objects(self) -> list[EngineStateObject]:
        # A volume that was restored from its files has its name but no labels. It is evidence of lost state,
        # and creating a volume of that name would succeed without storing anything.
        listed = await engine_api.list_volumes(self._docker, filters={"name": [self._fleet]})
        objects = []
        for volume in listed:
            if match := re.fullmatch(_build_name_pattern(self._fleet), volume["Name"]):
                labels = volume["Labels"]
                stored = EngineStateObject(
                    volume["Name"], int(match[1]), labels.get(LABEL_TEXT, ""), labels.get(LABEL_RELEASE, "")
                )
                objects.append(stored)
        return objects

    async def put(self, sequence: int, payload: str) -> None:
        labels = {
            LABEL_DOCUMENT: self._fleet,
            LABEL_ORDER: str(sequence),
            LABEL_TEXT: payload,
            LABEL_RELEASE: __version__,
        }
        name = f"loadbalancer-document-{sequence}-{self._fleet}"
        await engine_api.create_volume(self._docker, {"Name": name, "Labels": labels})

    async def remove(self, stored: EngineStateObject) -> None:
        with ignore_not_found():
            await engine_api.remove_volume(self._docker, stored.id)


class VolumeStorage(EngineStateStore, StateStorage):
    """The storage of the Docker backend. For its records, see `migrations.state_records`."""

    def __init__(self, docker: Docker, fleet: str) -> None:
        super().__init__(VolumeObjectStore(docker, fleet))
        self._docker = docker
        self._fleet = fleet
        self._may_have_records = True
        self._copy = StateCopy(fleet)

    async def read_state(self) -> str:
        stored = await self.read()
        if not stored and (stored := await self._copy.read()):
            await self.write(stored)
        if stored or not self._may_have_records:
            return stored

        records = [
            StateRecord(get_labels(each), get_container_env(each)) for each in await self._list_records()
        ]
        newest = max(await self._inspect_containers(LABEL_FLEET), key=itemgetter("Created"), default=None)
        return convert_records(records, get_labels(newest) if newest else {})

    async def write_state(self, text: str) -> None:
        await self._copy.write(text)
        await self.write(text)
        if self._may_have_records:
            for container in await self._list_records():
                await remove_container(self._docker, container["Id"])
            self._may_have_records = False

    @property
    def reset_command(self) -> str:
        return (
            f"docker volume rm $(docker volume ls --quiet --filter 'name={_build_name_pattern(self._fleet)}')"
        )

    async def _list_records(self) -> list[ContainerDetails]:
        return [container for label in RECORD_LABELS for container in await self._inspect_containers(label)]

    async def _inspect_containers(self, label: str) -> list[ContainerDetails]:
        return await client.inspect_labelled_containers(self._docker, label, self._fleet)


@asynccontextmanager
async def open_volume_storage(name: str, fence: client.Fence) -> AsyncIterator[StateStorage]:
    """Yield a storage that has its own connection to the engine."""
    async with client.connect(fence) as docker:
        async with engine_call("use Docker"):
            await docker.version()
        yield VolumeStorage(docker, name)
