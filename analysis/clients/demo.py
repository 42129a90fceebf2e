"""The subcommand `demo`: runs the replicas of a sample service, its front ends and a client in one terminal.

The replicas keep their own member list, and each front end is a load balancer that has them as external
servers. No front end owns a replica, so any of them can fail without taking data with it.
"""

import asyncio
import os
import random
import signal
import tomllib
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from importlib.resources import files

import aiohttp
import click

from analysis.clients import check_user, run_client
from analysis.experiment_system import ExperimentSystem, ServerProcess, run_server
from loadbalancer.backends.process.ports import PortAllocator

MAX_FRONT_ENDS, MAX_REPLICAS = 5, 12
"""Each is a process on this machine, and each replica gossips with all others."""

MAX_RANDOM_USER = 610
"""The small MovieLens data set has this many users, so with that file, a random user has ratings."""

MANAGED_FLEET_KEYS = ("command", "replicas", "members-path", "fleet")
"""The keys of a sample's `fleet.toml` that do not apply to a front end."""


@click.command("demo", short_help="Start front ends, replicas and a client of ratings or likes.")
@click.argument("service", type=click.Choice(["ratings", "likes"]))
@click.option(
    "--front-ends",
    type=click.IntRange(1, MAX_FRONT_ENDS),
    default=1,
    show_default=True,
    help="Number of load balancers.",
)
@click.option(
    "--replicas",
    type=click.IntRange(1, MAX_REPLICAS),
    default=3,
    show_default=True,
    help="Number of replicas.",
)
@click.option("--user", help="The user whose ratings the client manages.  [default: a random number]")
@click.option(
    "--status-seed", type=int, help="Let the replicas change their status at random, from this seed."
)
def demo(service: str, front_ends: int, replicas: int, user: str | None, status_seed: int | None) -> None:
    """Start the replicas of a sample service, front ends for them, and an interactive client.

    When you leave the client, everything stops and the data is discarded.
    """
    check_user(service, user)
    if service == "ratings" and user is None:
        user = str(random.randint(1, MAX_RANDOM_USER))

    _prepare_environment(status_seed)

    # A closed terminal and `kill` must stop the servers as Ctrl-C does.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: signal.raise_signal(signal.SIGINT))

    # The client blocks on the keyboard, so the event loop runs only to start and to stop the servers.
    stack = AsyncExitStack()
    with asyncio.Runner() as runner:
        try:
            first_url, *other_urls = runner.run(_start_system(stack, service, front_ends, replicas))
            run_client(service, first_url, fallback_urls=other_urls, user=user, is_verbose=True)
        finally:
            # A second Ctrl-C would leave the remaining servers running.
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            runner.run(stack.aclose())


def _prepare_environment(status_seed: int | None) -> None:
    """Set the variables that the servers inherit, and remove those that belong to another deployment."""
    for name in list(os.environ):
        if name.startswith("LB_") or name in ("FLEET_TOKEN", "HOST"):
            del os.environ[name]

    os.environ["no_proxy"] = "127.0.0.1"
    if status_seed is not None:
        os.environ["STATUS_SEED"] = str(status_seed)


async def _start_system(stack: AsyncExitStack, service: str, front_ends: int, replicas: int) -> list[str]:
    """Start all servers, which run until `stack` closes. Return the URLs of the front ends."""
    allocator = PortAllocator(random.Random())
    ports = [allocator.allocate() for _ in range(replicas + front_ends)]
    for port in ports:
        stack.callback(allocator.release, port)

    replica_urls: list[str] = []
    front_end_urls: list[str] = []

    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=None)) as session:
        # A replica gets its name when it joins, and a front end numbers them by position. They start in
        # order, so that the page and the dashboard agree.
        for number, port in enumerate(ports[:replicas], start=1):
            name, url = f"Server-{number}", f"http://127.0.0.1:{port}"
            arguments = ["loadbalancer.bundled", "server", service]
            if replica_urls:
                arguments += ["--join", replica_urls[0]]

            environment = {"PORT": str(port), "SERVER_ID": name}
            server = await stack.enter_async_context(run_server(name, arguments, environment))
            await server.wait_until(partial(_is_replica_ready, session, url))
            _print_server(server, url)
            replica_urls.append(url)

        for number, port in enumerate(ports[replicas:], start=1):
            url = f"http://127.0.0.1:{port}"
            arguments = ["loadbalancer", "serve", *_list_front_end_options(service, port, replica_urls)]

            server = await stack.enter_async_context(run_server(f"Front end {number}", arguments))
            system = ExperimentSystem(port, server.pid, "process", session)
            await server.wait_until(partial(system.has_replicas_up, replicas))
            _print_server(server, f"{url}/page")
            front_end_urls.append(url)

    click.echo("To see a failure, kill one of these processes. Ctrl-C stops them all.\n")
    return front_end_urls


def _list_front_end_options(service: str, port: int, replica_urls: Sequence[str]) -> list[str]:
    """Return the options of `serve` for a front end, which routes and retries as `fleet.toml` says."""
    options = ["--port", str(port), "--fleet", f"demo-{port}", "--backend", "process"]
    options += ["--heartbeat-path", "/heartbeat", "--log-level", "warning"]

    config = tomllib.loads((files("server") / service / "fleet.toml").read_text())
    for key, value in (config | {"upstream": list(replica_urls)}).items():
        if key not in MANAGED_FLEET_KEYS:
            options += [f"--{key}={item}" for item in (value if isinstance(value, list) else [value])]
    return options


async def _is_replica_ready(session: aiohttp.ClientSession, url: str) -> bool:
    async with session.get(f"{url}/heartbeat") as response:
        return response.status == 200


def _print_server(server: ServerProcess, url: str) -> None:
    click.echo(f"{server.name:<12} process {server.pid:<8} {url}")
