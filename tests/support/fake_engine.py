"""A fake Docker Engine, for behavior that a real one shows only in other versions or configurations.

It speaks the part of the Engine API that the load balancer uses, on a unix socket. A container is a small
HTTP server on a loopback address of its own, so that the load balancer is the real one, from its options to
the requests of its clients. Paths, statuses and messages are those of Docker Engine 20.10 to 29.
"""

import asyncio
import json
import re
import socket
import struct
import threading
import time
import uuid
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from aiohttp import web

from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, free_port

IMAGE = "sha256:" + "1" * 64


def new_id() -> str:
    """Return an id as engines give it."""
    return uuid.uuid4().hex * 2


@dataclass(eq=False)
class Container:
    """A container of the fake engine."""

    id: str
    name: str
    config: dict[str, Any]
    host: dict[str, Any]
    networks: dict[str, Any]
    created: str
    status: str = "created"
    exit_code: int = 0
    health: dict[str, Any] | None = None
    is_responsive: bool = True
    """Whether it answers requests."""
    output: list[str] = field(default_factory=lambda: ["hello"])
    server: asyncio.Server | None = None

    @property
    def labels(self) -> dict[str, str]:
        """Its labels."""
        return self.config.get("Labels") or {}

    def inspect(self) -> dict[str, Any]:
        """Return its inspection."""
        state: dict[str, Any] = {
            "Status": self.status,
            "Running": self.status == "running",
            "Paused": False,
            "OOMKilled": False,
            "ExitCode": self.exit_code,
            "StartedAt": self.created,
        }
        if self.health is not None:
            state["Health"] = self.health
        return {
            "Id": self.id,
            "Name": f"/{self.name}",
            "Created": self.created,
            "Image": IMAGE,
            "State": state,
            "Config": {"Tty": False, "Hostname": "", "Env": [], **self.config},
            "HostConfig": {"Memory": 0, **self.host},
            "NetworkSettings": {"Networks": self.networks},
            "Mounts": [],
        }


class FakeEngine:
    """A Docker Engine that runs in a thread during a `with` block.

    Args:
        folder: An empty folder, for its socket.
        versions: The oldest and the newest version of its API.
    """

    def __init__(self, folder: Path, versions: tuple[str, str] = ("1.12", "1.41")) -> None:
        self.path = folder / "engine.sock"
        self.versions = versions
        self.containers: dict[str, Container] = {}
        self.networks: dict[str, dict[str, Any]] = {}
        self.volumes: dict[str, dict[str, Any]] = {}
        self.logging: dict[str, Any] = {"Type": "json-file", "Config": {}}
        """The default log configuration of containers."""
        self.warnings: list[str] = []
        """The warnings in the response to a container creation."""
        self.has_images = True
        """Whether every image exists. Otherwise none does, and pulls fail."""
        self.has_health_check = False
        """Whether the image has one."""
        self.immediate_exit_code: int | None = None
        """The exit code with which new containers end at once; None: they run."""
        self.name_conflict_status = 409
        """The status for a container name that is taken. Podman's is 500."""
        self.max_open_files = 524_288
        """A container that asks for more does not start."""
        self.gateway = "127.77.255.254"
        self.is_hung = False
        """Whether requests to the engine hang."""
        self.requests: list[str] = []
        """Method and path of all requests."""
        self.replica_port = free_port()
        self._events: list[tuple[float, dict[str, Any]]] = []
        self._event_waiters: set[asyncio.Event] = set()
        self._connections: set[asyncio.Transport] = set()
        self._next_address = 1
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    # -- for tests ---------------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        self._thread.start()
        self._run_in_loop(self._open())
        return self

    def __exit__(self, *_: object) -> None:
        self._run_in_loop(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def load_balancer(self, *options: str, ours: Container | None = None, **more: Any) -> LoadBalancer:
        """Return a load balancer whose replicas are containers here.

        Args:
            options: Options of `serve`.
            ours: The container in which it runs; None: it runs on the host.
            more: Arguments of `LoadBalancer`.
        """
        env = {"DOCKER_HOST": f"unix://{self.path}", **more.pop("env", {})}
        if ours is not None:
            env["LOADBALANCER_IN_IMAGE"] = "1"
        port = str(self.replica_port)
        return LoadBalancer("--backend", "docker", "--replica-port", port, *options, env=env, **more)

    def add(
        self, name: str, labels: dict[str, str], *, network: str = "", ours: bool = False, **config: Any
    ) -> Container:
        """Create a container, as another program does.

        Args:
            name: Its name.
            labels: Its labels.
            network: Its network, which is made if there is none.
            ours: Whether the load balancer of the test runs in it.
            config: Further configuration.
        """
        if network and network not in self.networks:
            self.networks[network] = {"Id": new_id(), "Name": network, "Labels": {}}
        host = {"NetworkMode": network or "none", "RestartPolicy": {"Name": "unless-stopped"}}
        if ours:
            config["Hostname"] = socket.gethostname()
        return self._make_container(name, {"Labels": labels, "HostConfig": host, "Image": IMAGE, **config})

    def start(self, container: Container) -> None:
        """Start a container."""
        self._run_in_loop(self._start(container))

    def kill(self, name: str, code: int = 137) -> None:
        """End a container, as `docker kill` does."""
        self._run_in_loop(self._exit_container(self.find(name), code, signal=9))

    def remove(self, container: Container) -> None:
        """Remove a container, as `docker rm --force` does."""
        self._run_in_loop(self._exit_container(container, 137))
        del self.containers[container.id]

    def report_health(self, name: str, status: str, *, failing: int = 0, output: str = "") -> None:
        """Let the health check of a container have a result."""
        container = self.find(name)
        container.health = {
            "Status": status,
            "FailingStreak": failing,
            "Log": [{"ExitCode": int(status != "healthy"), "Output": output}],
        }
        self._loop.call_soon_threadsafe(self._emit_event, container, f"health_status: {status}")

    def find(self, name: str) -> Container:
        """Return a container by its name or id."""
        found = self._find(name)
        assert found is not None, f"no container {name} in {self.names()}"
        return found

    def names(self, fleet: str = "") -> list[str]:
        """Return the names of all containers, or of those of a fleet."""
        everything = tuple(self.containers.values())
        return sorted(
            container.name
            for container in everything
            if fleet in ("", container.labels.get("loadbalancer.fleet"))
        )

    @property
    def connections(self) -> int:
        """The number of open connections to the engine."""
        return sum(not transport.is_closing() for transport in tuple(self._connections))

    # -- what happens to containers ------------------------------------------------------------------------

    def _run_in_loop(self, work: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result(WAIT_TIMEOUT)

    def _find(self, name: str) -> Container | None:
        if name in self.containers:
            return self.containers[name]
        for container in tuple(self.containers.values()):
            if container.name == name or container.config.get("Hostname") == name == socket.gethostname():
                return container
        return None

    def _make_container(self, name: str, config: dict[str, Any]) -> Container:
        config = dict(config)
        host = dict(config.pop("HostConfig", {}))
        log = host.get("LogConfig") or {}
        kind = log.get("Type") or self.logging["Type"]
        defaults = self.logging["Config"] if kind == self.logging["Type"] else {}
        host["LogConfig"] = {"Type": kind, "Config": {**defaults, **(log.get("Config") or {})}}
        endpoints = config.pop("NetworkingConfig", {}).get("EndpointsConfig") or {}
        networks = {}
        mode = host.get("NetworkMode", "none")
        if mode != "none":
            number, self._next_address = self._next_address, self._next_address + 1
            networks[mode] = {
                "NetworkID": self.networks[mode]["Id"],
                "IPAddress": f"127.77.{number // 250}.{number % 250 + 1}",
                "Gateway": self.gateway,
                "GlobalIPv6Address": "",
                **endpoints.get(mode, {}),
            }
        created = f"2026-01-01T00:00:00.{time.monotonic_ns():020d}Z"
        container = Container(new_id(), name, config, host, networks, created)
        if self.has_health_check:
            container.health = {"Status": "starting", "FailingStreak": 0, "Log": []}
        self.containers[container.id] = container
        return container

    async def _start(self, container: Container) -> None:
        container.status = "running"
        self._emit_event(container, "start")
        if self.immediate_exit_code is not None:
            await self._exit_container(container, self.immediate_exit_code)
            return
        for network in container.networks.values():
            container.server = await asyncio.start_server(
                lambda *streams: self._serve(container, *streams), network["IPAddress"], self.replica_port
            )

    async def _serve(
        self, container: Container, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while await reader.readuntil(b"\r\n\r\n"):
                if container.is_responsive:
                    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        writer.close()

    async def _exit_container(self, container: Container, code: int, signal: int = 0) -> None:
        if container.status != "running":
            return
        if signal:
            self._emit_event(container, "kill", signal=str(signal))
        container.status, container.exit_code = "exited", code
        if container.server is not None:
            container.server.close()
        self._emit_event(container, "die", exitCode=str(code))

    def _emit_event(self, container: Container, action: str, **attributes: str) -> None:
        event = {
            "Type": "container",
            "Action": action,
            "Actor": {"ID": container.id, "Attributes": {**container.labels, **attributes}},
            "time": int(time.time()),
        }
        self._events.append((time.time(), event))
        for changed in self._event_waiters:
            changed.set()

    # -- the Engine API -----------------------------------------------------------------------------------

    async def _open(self) -> None:
        self._runner = web.ServerRunner(web.Server(self._handle_request), shutdown_timeout=0.1)
        await self._runner.setup()
        await web.UnixSite(self._runner, str(self.path)).start()

    async def _close(self) -> None:
        for container in self.containers.values():
            if container.server is not None:
                container.server.close()
        for connection in tuple(self._connections):
            connection.abort()
        await self._runner.cleanup()
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    async def _handle_request(self, request: web.BaseRequest) -> web.StreamResponse:
        assert isinstance(request.transport, asyncio.Transport)
        self._connections.add(request.transport)
        path = request.path
        self.requests.append(f"{request.method} {path}")
        if self.is_hung:
            await asyncio.Event().wait()
        if found := re.match(r"/v([0-9.]+)(/.*)", path):
            path = found[2]
            least, most = self.versions
            if _parse_version(found[1]) > _parse_version(most):
                return _error_response(
                    400,
                    f"client version {found[1]} is too new. Maximum supported API version is {most}",
                )
            if _parse_version(found[1]) < _parse_version(least):
                return _error_response(
                    400,
                    f"client version {found[1]} is too old. Minimum supported API version is {least}, "
                    "please upgrade your client to a newer version",
                )
        match request.method, *path.strip("/").split("/"):
            case "GET", "version":
                versions = {"ApiVersion": self.versions[1], "MinAPIVersion": self.versions[0]}
                return web.json_response({**versions, "Os": "linux", "Arch": "amd64"})
            case "GET", "events":
                return await self._stream_events(request)
            case "GET", "images", "json":
                return web.json_response([])
            case "POST", "images", _, "tag":
                return web.Response(status=201)
            case _, "images", *_ if not self.has_images:
                return _error_response(404, "No such image")
            case "GET", "images", *_:
                return web.json_response({"Id": IMAGE, "RootFS": {}})
            case "GET", "containers", "json":
                return self._list(request)
            case "POST", "containers", "create":
                return await self._create(request)
            case method, "containers", name, *action:
                container = self._find(name)
                if container is None:
                    return _error_response(404, f"No such container: {name}")
                return await self._handle_container_action(request, container, *action or [method])
            case method, ("networks" | "volumes") as kind, *name:
                return await self._handle_network_or_volume(request, method, kind, *name)
        return _error_response(404, f"page not found: {path}")

    def _list(self, request: web.BaseRequest) -> web.Response:
        filters = json.loads(request.query.get("filters", "{}"))
        wanted = [text.partition("=") for text in filters.get("label", ())]
        found = []
        for container in reversed(self.containers.values()):
            if request.query.get("all", "0").lower() in ("0", "false") and container.status != "running":
                continue
            if not all(
                container.labels.get(name) == value if equals else name in container.labels
                for name, equals, value in wanted
            ):
                continue
            sources = {bind.partition(":")[0] for bind in container.host.get("Binds", ())}
            if not sources.issuperset(filters.get("volume", ())):
                continue
            if "health" in filters and (container.health or {}).get("Status") not in filters["health"]:
                continue
            found.append(
                {
                    "Id": container.id,
                    "Names": [f"/{container.name}"],
                    "Labels": container.labels,
                    "ImageID": IMAGE,
                    "State": container.status,
                    "HostConfig": {"NetworkMode": container.host.get("NetworkMode", "none")},
                    "NetworkSettings": {"Networks": container.networks},
                }
            )
        return web.json_response(found)

    async def _create(self, request: web.BaseRequest) -> web.Response:
        name = request.query["name"]
        if (holder := self._find(name)) is not None:
            message = f'Conflict. The container name "/{name}" is already in use by container "{holder.id}".'
            return _error_response(self.name_conflict_status, message)
        created = self._make_container(name, await request.json())
        for source in (bind.partition(":")[0] for bind in created.host.get("Binds", ()) if bind[0] != "/"):
            self.volumes.setdefault(source, {"Id": new_id(), "Name": source, "Labels": None})
        return web.json_response({"Id": created.id, "Warnings": self.warnings}, status=201)

    async def _handle_container_action(
        self, request: web.BaseRequest, container: Container, action: str
    ) -> web.StreamResponse:
        match action:
            case "json":
                return web.json_response(container.inspect())
            case "changes":
                return web.json_response([])
            case "logs":
                return await self._log(request, container)
            case "start":
                if any(limit["Hard"] > self.max_open_files for limit in container.host.get("Ulimits", ())):
                    return _error_response(500, "error setting rlimit type 7: operation not permitted")
                await self._start(container)
            case "stop":
                await self._exit_container(container, 0, signal=15)
            case "kill":
                await self._exit_container(container, 137, signal=9)
            case "rename":
                if self._find(request.query["name"]) is not None:
                    return _error_response(
                        409, f"Conflict. The name {request.query['name']} is already in use"
                    )
                container.name = request.query["name"]
            case "DELETE":
                await self._exit_container(container, 137)
                self.containers.pop(container.id, None)
            case _:
                return _error_response(404, f"page not found: {action}")
        return web.Response(status=204)

    async def _log(self, request: web.BaseRequest, container: Container) -> web.StreamResponse:
        if container.host["LogConfig"]["Type"] == "none":
            return _error_response(501, "configured logging driver does not support reading")
        response = web.StreamResponse()
        await response.prepare(request)
        for number, line in enumerate(container.output):
            stamp = f"{container.created[:20]}{number:09}Z " if "timestamps" in request.query else ""
            text = f"{stamp}{line}\n".encode()
            await response.write(struct.pack(">BxxxL", 1, len(text)) + text)
        while request.query.get("follow", "0").lower() in ("1", "true") and container.status == "running":
            await asyncio.sleep(0.05)
            if request.transport is None or request.transport.is_closing():
                break
        return response

    async def _stream_events(self, request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        changed = asyncio.Event()
        self._event_waiters.add(changed)
        since = float(request.query.get("since", time.time()))
        position = 0
        try:
            while True:
                changed.clear()
                while position < len(self._events):
                    at, event = self._events[position]
                    position += 1
                    if at >= since:
                        await response.write(json.dumps(event).encode() + b"\n")
                await changed.wait()
        finally:
            self._event_waiters.discard(changed)

    async def _handle_network_or_volume(
        self, request: web.BaseRequest, method: str, kind: str, name: str = ""
    ) -> web.Response:
        """Create, list, inspect or delete a network or a volume."""
        objects = self.networks if kind == "networks" else self.volumes
        if method == "POST" and name == "create":
            details = await request.json()
            created = objects.setdefault(details["Name"], {"Id": new_id(), "Labels": {}, **details})
            return web.json_response(created, status=201)
        if not name:
            filters = json.loads(request.query.get("filters", "{}"))
            wanted = [text.partition("=") for text in filters.get("label", ())]
            found = [
                item
                for item in objects.values()
                if all((item["Labels"] or {}).get(label) == value for label, _, value in wanted)
            ]
            return web.json_response({"Volumes": found} if kind == "volumes" else found)
        known = next((item for item in objects.values() if name in (item["Name"], item["Id"])), None)
        if known is None:
            return _error_response(404, f"{kind[:-1]} {name} not found")
        if method == "DELETE":
            del objects[known["Name"]]
            return web.Response(status=204)
        return web.json_response(known)


def _parse_version(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


def _error_response(status: int, message: str) -> web.Response:
    return web.json_response({"message": message}, status=status)
