"""Keeps a copy of the state that an earlier release has saved, so that its upgrade can be reverted.

The copy is one more document in the backend's storage, `FLEET._before_upgrade`. It maps the name of each
service, and that of the list of services, to the text that the earlier release has written.

The format of the list decides which release can start. An upgrade therefore writes the list before any
service, and a revert writes it after all of them. Whenever either is interrupted, this release can start.
"""

import json
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial

from pydantic import TypeAdapter, ValidationError

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.config.services import format_fleet_name
from loadbalancer.fleet.model.storage import StateCorruptedError, StateStorage
from loadbalancer.migrations.formats import is_outdated
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import STATE_SERVICE_NAME, DesiredServiceList

COPY_NAME = "_before_upgrade"
"""No service has this name."""

Texts = dict[str, str]
"""Saved documents, by the name of their service. They contain secrets."""

_TEXTS = TypeAdapter(Texts)

OpenStorage = Callable[[str], AbstractAsyncContextManager[StateStorage]]


class EarlierState:
    """Reads, copies and restores the documents of one fleet. All methods may raise `BackendError`.

    Args:
        open_storage: Opens the storage with the given name.
    """

    def __init__(self, fleet: str, open_storage: OpenStorage) -> None:
        self._format_name = partial(format_fleet_name, fleet)
        self._open_storage = open_storage

    async def find(self, configured: Iterable[str] = ()) -> Texts:
        """Return the saved documents if an earlier release has written them, and otherwise nothing.

        Args:
            configured: The services of the configuration, because the first releases saved no list.
        """
        service_list = await self._read(STATE_SERVICE_NAME, DesiredServiceList.parse)
        if service_list and not is_outdated(json.loads(service_list)):
            return {}

        listed = DesiredServiceList.parse(service_list).list_names() if service_list else []
        texts = {STATE_SERVICE_NAME: service_list}
        for name in dict.fromkeys([DEFAULT_SERVICE, *configured, *listed]):
            texts[name] = await self._read(name, DesiredService.parse)
        return {name: text for name, text in texts.items() if text and is_outdated(json.loads(text))}

    async def read_copy(self) -> Texts:
        return _TEXTS.validate_json(await self._read(COPY_NAME, _TEXTS.validate_json) or "{}")

    async def write_copy(self, texts: Texts) -> None:
        await self._write(COPY_NAME, json.dumps(texts))

    async def delete_copy(self) -> None:
        await self._write(COPY_NAME, "")

    async def restore(self, texts: Texts) -> None:
        """Put the documents of a copy back, and delete the copy."""
        for name in sorted(texts, key=lambda name: name == STATE_SERVICE_NAME):
            await self._write(name, texts[name])
        await self.delete_copy()

    async def _read(self, name: str, parse: Callable[[str], object]) -> str:
        """Return the first intact copy of a document, or "". Whoever loads the document reports damage."""
        async with self._open_storage(self._format_name(name)) as storage:
            for read in (storage.read_state, storage.read_fallback):
                with suppress(StateCorruptedError, ValidationError):
                    if text := await read():
                        parse(text)
                    return text
        return ""

    async def _write(self, name: str, text: str) -> None:
        async with self._open_storage(self._format_name(name)) as storage:
            await storage.write_state(text)
