"""An in-memory proxy that serves static files."""

import asyncio
import http.client
import io
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from loadbalancer.artifacts.static.store import StaticStore
from loadbalancer.routing.static_plan import StaticPlan, StaticVersion
from tests.support.harness import WAIT_TIMEOUT, HttpResponse
from tests.support.proxy.rig import FakeTransport, ProxyRig, proxy_rig

FILES = {"/index.html": b"home", "/docs/index.html": b"docs", "/a.txt": b"0123456789", "/admin/x": b"secret"}
HTML = {"Accept": "text/html,*/*", "Sec-Fetch-Mode": "navigate"}


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


class StaticRig:
    """A proxy whose replica, if it has one, responds with `replica`."""

    def __init__(self, rig: ProxyRig, root: Path) -> None:
        self.rig, self.store = rig, StaticStore(root)
        self.store.create()
        rig.on_open = self._respond_as_replica

    @staticmethod
    def _respond_as_replica(wire: FakeTransport) -> None:
        response = b"HTTP/1.1 200 OK\r\ncontent-length: 7\r\n\r\nreplica"

        def respond(request: bytes) -> None:
            asyncio.get_running_loop().call_soon(wire.send, response)

        wire.on_write = respond

    def add(self, key: str, files: Mapping[str, bytes], prefix: str = "") -> StaticVersion:
        manifest = {path.encode(): self.store.add(io.BytesIO(contents)) for path, contents in files.items()}
        self.store.write_manifest(key, manifest)
        return StaticVersion(key, ((prefix, "dist"),))

    def serve(self, current: StaticVersion, **fields: Any) -> None:
        self.rig.service.static.follow(StaticPlan(str(self.store.root), current, **fields))

    def send(
        self, target: str, headers: Mapping[str, str] | None = None, method: str = "GET"
    ) -> FakeTransport:
        lines = "".join(f"{name}: {value}\r\n" for name, value in (headers or {}).items())
        client = self.rig.connect_client()
        client.send(f"{method} {target} HTTP/1.1\r\nHost: a\r\n{lines}\r\n".encode())
        return client

    async def receive(self, client: FakeTransport) -> HttpResponse:
        await wait_until(lambda: client.written and not self.rig.server.batch.in_flight)
        stream = io.BytesIO(client.written)
        status = int(stream.readline().split()[1])
        return HttpResponse(status, http.client.parse_headers(stream), stream.read())

    async def get(
        self, target: str, headers: Mapping[str, str] | None = None, method: str = "GET"
    ) -> HttpResponse:
        return await self.receive(self.send(target, headers, method))

    async def fetch(self, target: str, headers: Mapping[str, str] | None = None) -> bytes | int:
        """Return the body of a successful response, or else the status."""
        response = await self.get(target, headers)
        return response.body if response.status < 300 else response.status


@asynccontextmanager
async def static_rig(
    root: Path, files: Mapping[str, bytes] = FILES, replicas: int = 0, spa: bool = False, **options: Any
) -> AsyncIterator[StaticRig]:
    async with proxy_rig(replicas, **options) as rig:
        static = StaticRig(rig, root)
        static.serve(static.add("v1", files), spa=spa)
        yield static
