"""The servers of `demo`: the replicas of a sample service, and load balancers as their front ends.

The first replica keeps the member list, and each front end has the members as external servers. No front end
owns a replica, so any of them can fail without taking data with it.
"""

import asyncio
import json
import random
import tempfile
import tomllib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial
from importlib.resources import files
from pathlib import Path

import aiohttp
import click

from analysis.experiment_system import ExperimentError, ExperimentSystem, ServerProcess, run_server
from loadbalancer.backends.process.ports import PortAllocator

MAX_FRONT_ENDS, MAX_REPLICAS = 5, 12
"""Each is a process on this machine, and each replica gossips with all others."""

MANAGED_FLEET_KEYS = ("command", "replicas", "members-path", "fleet")
"""The keys of a sample's `fleet.toml` that do not apply to a front end."""

POLL_SECONDS = 0.5
REQUEST_TIMEOUT_SECONDS = 5.0


@dataclass
class _FrontEnd:
    process: ServerProcess
    port: int
    upstreams: list[str]


class DemoSystem:
    """Starts the servers, and passes each line of news about them to `report`."""

    def __init__(self, service: str, report: Callable[[str], None]) -> None:
        self._service = service
        self._report = report

        self._stack = AsyncExitStack()
        self._folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory()))
        self._ports = PortAllocator(random.Random())
        self._first_port = self._allocate_port()

        self._replicas: dict[int, ServerProcess] = {}
        """The replicas that this process has started, by port. Others may join from another terminal."""
        self._front_ends: list[_FrontEnd] = []
        self._replica_urls = [_format_url(self._first_port)]
        """Every replica that has been up. Dead ones stay, because front ends name servers by position."""

        self._statuses: dict[str, str] = {}
        self._watchers: list[asyncio.Task[None]] = []
        self._configuring = asyncio.Lock()

    async def start(self, replicas: int, front_ends: int) -> list[str]:
        """Start the servers, and return the URLs of the front ends."""
        # A replica gets its name when it joins. They start in order, so that pages and dashboards agree.
        for _ in range(replicas):
            await self.add_replica()
        urls = [await self.add_front_end() for _ in range(front_ends)]

        self._watchers += [
            asyncio.create_task(_repeat(self._report_statuses), name="statuses"),
            asyncio.create_task(_repeat(self._update_front_ends), name="members"),
        ]
        return urls

    async def close(self) -> None:
        """Stop all servers."""
        for watcher in self._watchers:
            watcher.cancel()
        await self._stack.aclose()

    async def add_replica(self) -> None:
        """Start a replica, and give it to the front ends. May raise `ExperimentError`.

        Only the first replica admits others, so if that one has ended, it is the one to start.
        """
        if sum(replica.is_running for replica in self._replicas.values()) >= MAX_REPLICAS:
            raise ExperimentError(f"at most {MAX_REPLICAS} replicas can run; kill one first")

        port, name = self._first_port, "Server-1"
        arguments = ["loadbalancer.bundled", "server", self._service]
        if port in self._replicas and self._replicas[port].is_running:
            arguments += ["--join", _format_url(port)]
            port, name = self._allocate_port(), "the new replica"

        url = _format_url(port)
        server = await self._stack.enter_async_context(
            run_server(name, arguments, self._build_environment(port), pipes_stdout=True)
        )

        async def is_member() -> bool:
            return await _is_ready(url) and url in self._read_members()

        await server.wait_until(is_member)
        server.name = self._read_members().get(url, name)
        self._replicas[port] = server
        _print_server(server, url)
        self._watchers.append(asyncio.create_task(self._report_output(server), name="output"))

        await self._update_front_ends()

    async def add_front_end(self) -> str:
        """Start a front end for all replicas, and return its URL. May raise `ExperimentError`."""
        if sum(front_end.process.is_running for front_end in self._front_ends) >= MAX_FRONT_ENDS:
            raise ExperimentError(f"at most {MAX_FRONT_ENDS} front ends can run; kill one first")

        async with (
            self._configuring,
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=None)) as session,
        ):
            port, upstreams = self._allocate_port(), list(self._replica_urls)
            arguments = ["loadbalancer", "serve", "--config", self._write_config(port, upstreams)]
            name = f"Front end {len(self._front_ends) + 1}"
            server = await self._stack.enter_async_context(run_server(name, arguments, self._front_end_env))

            system = ExperimentSystem(port, server.pid, "process", session, server.state_folder)
            await server.wait_until(partial(_has_found_replicas, system, upstreams))
            self._front_ends.append(_FrontEnd(server, port, upstreams))

        _print_server(server, f"{_format_url(port)}/page")
        return _format_url(port)

    # Membership

    def _read_members(self) -> dict[str, str]:
        """Return the names of the replicas that are up according to the first one, by URL."""
        # This needs an optional package. If it is missing, the first replica has already said how to get it.
        from server.replicated.saved_members import MemberFile

        saved = MemberFile(self._service, self._build_environment(self._first_port)).load()
        others = [member for member in saved.others if member.state == "up"] if saved else []
        names = {f"http://{member.address}": member.hostname for member in others}
        return {_format_url(self._first_port): "Server-1", **names}

    async def _update_front_ends(self) -> None:
        """Give the front ends the replicas that have joined since the last call."""
        async with self._configuring:
            members = self._read_members()
            if joined := [url for url in members if url not in self._replica_urls]:
                self._replica_urls += joined
                running = [front_end for front_end in self._front_ends if front_end.process.is_running]
                await asyncio.gather(*(self._apply_members(front_end, members) for front_end in running))

    async def _apply_members(self, front_end: _FrontEnd, members: dict[str, str]) -> None:
        added = [url for url in members if url not in front_end.upstreams]
        config = self._write_config(front_end.port, front_end.upstreams + added)

        arguments = ["loadbalancer", "apply", config, "--url", _format_url(front_end.port)]
        async with run_server("apply", arguments, self._front_end_env) as command:
            status = await command.wait()
            output = command.read_log()

        names = ", ".join(members[url] for url in added)
        if status == 0:
            front_end.upstreams += added
            self._report(f"{front_end.process.name} now uses {names}")
        else:
            self._report("\n".join([f"{front_end.process.name} could not add {names}:", *output]))

    # News

    async def _report_output(self, replica: ServerProcess) -> None:
        async for line in replica.follow_stdout():
            self._report(f"{replica.name} | {line}")

    async def _report_statuses(self) -> None:
        for name, status in (await _fetch_statuses(self._replica_urls)).items():
            if status != self._statuses.get(name, "active"):
                self._statuses[name] = status
                self._report(f"{name} is {status}")

    # Configuration

    def _allocate_port(self) -> int:
        port = self._ports.allocate()
        self._stack.callback(self._ports.release, port)
        return port

    def _build_environment(self, port: int) -> dict[str, str]:
        # A replica that joins ignores `SERVER_ID`.
        return {"PORT": str(port), "SERVER_ID": "Server-1", "XDG_STATE_HOME": str(self._folder)}

    @property
    def _front_end_env(self) -> dict[str, str]:
        """The variables of the front ends, and of `apply`, which needs their admin tokens."""
        return {"XDG_STATE_HOME": str(self._folder)}

    def _write_config(self, port: int, upstreams: Sequence[str]) -> str:
        """Write the file of a front end, which routes and retries as `fleet.toml` says. Return its path."""
        sample = tomllib.loads((files("server") / self._service / "fleet.toml").read_text())
        config = {key: value for key, value in sample.items() if key not in MANAGED_FLEET_KEYS}
        config |= {"port": port, "fleet": f"demo-{port}", "backend": "process", "log-level": "warning"}
        config |= {"upstream": upstreams, "heartbeat-path": "/heartbeat", "bake": 0}

        path = self._folder / f"front-end-{port}.toml"
        path.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in config.items()))
        return str(path)


async def _repeat(step: Callable[[], Awaitable[None]]) -> None:
    while True:
        await asyncio.sleep(POLL_SECONDS)
        await step()


async def _fetch(url: str) -> bytes | None:
    """Return the body of a successful response, or None if there is none."""
    with suppress(aiohttp.ClientError, TimeoutError):
        async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS), aiohttp.request("GET", url) as response:
            if response.status == 200:
                return await response.read()
    return None


async def _is_ready(url: str) -> bool:
    return await _fetch(f"{url}/heartbeat") is not None


async def _fetch_statuses(urls: Sequence[str]) -> dict[str, str]:
    """Return the status of each member, as the first replica that responds sees it."""
    for url in urls:
        if body := await _fetch(f"{url}/replicas"):
            rows = json.loads(body)["message"]["replicas"]
            return {row["replica"]: row["status"] or "unreachable" for row in rows}
    return {}


async def _has_found_replicas(front_end: ExperimentSystem, urls: Sequence[str]) -> bool:
    """Return whether a front end has reached every replica that is alive. An offline one is `draining`."""
    found = sum(row["state"] in ("up", "draining") for row in await front_end.replicas())
    return found >= sum(await asyncio.gather(*map(_is_ready, urls)))


def _format_url(port: int) -> str:
    return f"http://127.0.0.1:{port}"


def _print_server(server: ServerProcess, url: str) -> None:
    click.echo(f"{server.name:<12} process {server.pid:<8} {url}")
