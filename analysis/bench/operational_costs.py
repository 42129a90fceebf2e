"""Benchmarks without a comparison to other proxies: event loop stalls, the cost of idle services, and the
time to deploy an image.

Each `measure_*` function returns lines of Markdown. All load goes to loopback.
"""

import asyncio
import base64
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import tomllib
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import bcrypt
import uvloop

from analysis.bench import loop_turns
from analysis.harness.docker_cli import docker, remove_fleet_state
from analysis.harness.load_balancer import REPLICA_PROGRAMS, LoadBalancer, quote_path, replica_command
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.procfs import read_stat_fields

ALWAYS_UPLOADING_CLIENT = Path(__file__).with_name("uploading_client.py").read_text(encoding="utf-8")

LIGHT_REPLICA = json.dumps(f"perl {quote_path(REPLICA_PROGRAMS / 'light.pl')}")
"""The command, as a TOML string, for a replica that is small enough to run hundreds of copies."""

IDLE_SERVICES = 300
IDLE_SECONDS = 10
IDLE_APPLICATIONS = 50
IDLE_APPLICATION_SECONDS = 60


def _format_services(count: int, options: str = "") -> str:
    """Return the TOML configuration of `count` services with one replica each. `options` is added to every
    service's table.
    """
    return "".join(
        f'[service.s{number}]\nhost = "s{number}.test"\nreplicas = 1\ncommand = {LIGHT_REPLICA}\n{options}\n'
        for number in range(count)
    )


def _describe_longest_turn(turns: Path) -> str:
    """Return two table cells: the longest stall that `loop_turns` recorded, and the code that caused it."""
    recorded = [json.loads(line) for line in turns.read_text().splitlines()]
    if not recorded:
        return f"below {1000 * loop_turns.MIN_RECORDED_SECONDS:.0f} ms | "
    longest = max(recorded, key=lambda turn: turn["ms"])
    return f"{longest['ms']} ms | {next(iter(longest['ran']), '')}"


def measure_control_plane(folder: Path) -> list[str]:
    """Measure how long operations on hundreds of replicas and services block the event loop."""
    top = f"command = {LIGHT_REPLICA}\nreplicas = 1\nmax-replicas = 250\n"
    config, turns = folder / "lb.toml", folder / "turns"
    config.write_text(top + _format_services(50))
    lb = LoadBalancer("--config", str(config), replicas=None, env={"TURNS": str(turns)})
    lb.replace_program("-m", loop_turns.__name__)
    lb.wait_timeout = 120
    lines = ["| operation | longest event loop stall | mostly in |", "|---|--:|---|"]

    @contextmanager
    def step(name: str) -> Iterator[int]:
        turns.write_text("")
        yield lb.mark()
        call("GET", "/")  # Once this response arrives, the last stall has been recorded.
        lines.append(f"| {name} | {_describe_longest_turn(turns)} |")

    def call(method: str, path: str, body: Any = None, host: str = "localhost") -> None:
        reply = lb.call(method, path, body, {"Host": host})
        assert reply.status in (200, 202), reply.body

    with lb:
        lb.wait_for(LogCode.REPLICA_UP, 51)
        # Warm-up: generating the largest schema takes 15 ms, once per process.
        call("GET", "/lb/openapi.json")
        with step("apply 50 more services"):
            call("PUT", "/lb/services", tomllib.loads(top + _format_services(100)))
        with step("add 30"):
            call("POST", "/add", {"n": 30})
        with step("add 169"):
            call("POST", "/add", {"n": 169})
        with step("requests"):
            for number in range(1000):
                call("GET", f"/{number}", host=f"s{number}.test")
        with step("scrape"):
            call("GET", "/lb/metrics")
        for page in (
            "",
            "health",
            "status",
            "replicas",
            "services",
            "ring",
            "logs",
            "openapi.json",
            "services/s7/replicas",
        ):
            with step(f"read /lb/{page}"):
                call("GET", f"/lb/{page}")
        with (
            step("read /lb/events"),
            socket.create_connection(("127.0.0.1", lb.port), lb.wait_timeout) as events,
            events.makefile("rb") as stream,
        ):
            head = b"GET /lb/events?traffic=true&recent=100 HTTP/1.1\r\nHost: localhost\r\n%b\r\n"
            events.sendall(head % lb.admin_header_lines)
            assert any(b"traffic" in line for line in stream)
        processes = [int(replica["id"]) for replica in lb.state().values()]
        with step("kill 200") as mark:
            for process in processes:
                os.kill(process, signal.SIGKILL)
            lb.wait_for(LogCode.REPLICA_UP, 200, after=mark)
        with step("deploy 200") as mark:
            call("POST", "/lb/deploy", {"env": {"NEW": "1"}, "batch": 50, "bake": 0})
            lb.wait_for(LogCode.DEPLOYMENT_DONE, after=mark)
        with step("apply an option to 100 services"):
            call("PUT", "/lb/services", tomllib.loads(top + _format_services(100, "drain-timeout = 7")))
        with step("remove 150"):
            call("DELETE", "/rm", {"n": 150})
    return lines


def measure_idle_services(folder: Path) -> list[str]:
    """Measure the load balancer's memory and CPU time with `IDLE_SERVICES` services and no traffic."""
    config = folder / "lb.toml"
    config.write_text(_format_services(IDLE_SERVICES))
    lb = LoadBalancer("--config", str(config), replicas=None)
    lb.replace_program("-m", "loadbalancer")  # A forked process would share memory with the fork server.
    lb.wait_timeout = 120
    with lb:
        lb.wait_for(LogCode.REPLICA_UP, IDLE_SERVICES)
        for number in range(IDLE_SERVICES):
            assert lb.call("GET", "/", headers={"Host": f"s{number}.test"}).status == 200
            assert lb.call("GET", f"/lb/services/s{number}/health").status == 200
        return [f"{IDLE_SERVICES} idle services take {_measure_idle_cost(lb, IDLE_SECONDS)}."]


def measure_idle_applications(folder: Path) -> list[str]:
    """Measure the load balancer's memory and CPU time with `IDLE_APPLICATIONS` services that each have one
    web replica, three workers and three cron jobs, none of which is due.
    """
    hour = (time.gmtime().tm_hour + 12) % 24
    tables = 'process.worker = {command = "sleep 3600", replicas = 3}\n' + "".join(
        f'cron.job{minute} = {{schedule = "{minute} {hour} * * *", command = "true"}}\n'
        for minute in range(3)
    )
    config = folder / "lb.toml"
    config.write_text(_format_services(IDLE_APPLICATIONS, tables))
    lb = LoadBalancer("--config", str(config), replicas=None)
    lb.replace_program("-m", "loadbalancer")
    lb.wait_timeout = 120
    with lb:
        lb.wait_for(LogCode.REPLICA_UP, 4 * IDLE_APPLICATIONS)
        cost = _measure_idle_cost(lb, IDLE_APPLICATION_SECONDS)
    return [f"{IDLE_APPLICATIONS} idle services with three workers and three cron jobs each take {cost}."]


def _measure_idle_cost(lb: LoadBalancer, seconds: float) -> str:
    """Wait for `seconds`, and describe the load balancer's peak memory and its CPU time during the wait."""

    def cpu_seconds() -> float:
        return sum(map(int, read_stat_fields(str(lb.process.pid))[11:13])) / os.sysconf("SC_CLK_TCK")

    before = cpu_seconds()
    time.sleep(seconds)
    share, megabytes = (cpu_seconds() - before) / seconds, lb.peak_memory() * 2**20 / 1e6
    return f"{megabytes:.0f} MB and {share:.1%} of a core"


def measure_passwords(folder: Path) -> list[str]:
    """Measure how long Basic authentication password checks block the event loop.

    The load is 1,000 requests per second for 10 s. Twenty users connect one after another, each from 500
    addresses, and one request in 200 has a wrong password.
    """
    turns, users = folder / "turns", folder / "users"
    hashes = (bcrypt.hashpw(f"p{number}".encode(), bcrypt.gensalt(10)).decode() for number in range(20))
    users.write_text("\n".join(f"u{number}:{hashed}" for number, hashed in enumerate(hashes)))
    options = ("--command", replica_command("scripted"), "--basic-auth-file", str(users))
    lb = LoadBalancer(*options, replicas=3, env={"TURNS": str(turns)})
    lb.replace_program("-m", loop_turns.__name__)

    async def send(number: int) -> str:
        user = number // 500
        password = f"guess {number}" if number % 200 == 199 else f"p{user}"
        token = base64.b64encode(f"u{user}:{password}".encode()).decode()
        address = f"127.1.{number // 250}.{number % 250 + 1}"
        reader, writer = await asyncio.open_connection("127.0.0.1", lb.port, local_addr=(address, 0))
        writer.write(f"GET /{number} HTTP/1.1\r\nHost: a\r\nAuthorization: Basic {token}\r\n\r\n".encode())
        status = (await reader.readline())[9:12].decode()
        writer.close()
        return status

    async def send_all() -> Counter[str]:
        loop, requests = asyncio.get_running_loop(), []
        start = loop.time()
        for number in range(10_000):
            await asyncio.sleep(start + number / 1000 - loop.time())
            requests.append(asyncio.create_task(send(number)))
        return Counter(await asyncio.gather(*requests))

    with lb:
        lb.call("GET", "/")
        turns.write_text("")
        statuses = uvloop.run(send_all())
        longest = _describe_longest_turn(turns)
    counts = ", ".join(f"{count:,} × {status}" for status, count in sorted(statuses.items()))
    return [
        "| responses to 1,000 requests/s with passwords | longest event loop stall | mostly in |",
        "|---|--:|---|",
        f"| {counts} | {longest} |",
    ]


def measure_image_push(folder: Path) -> list[str]:
    """Measure how long `deploy --push` takes with default settings. The deployment has three replicas, and
    the new image differs from the old one by one file.
    """
    if not shutil.which("docker") or subprocess.run(["docker", "info"], capture_output=True).returncode:
        return ["`deploy --push` was not measured, because no Docker Engine is running."]
    base, fleet = os.environ.get("BASE_IMAGE", "python:3.15-slim"), f"bench-{uuid.uuid4().hex[:8]}"
    options = ("--backend", "docker", "--fleet", fleet, "--image", base, "--stop-timeout", "0")
    # One engine acts as both machines. This wrapper removes the image after saving it, to force an upload.
    real_docker, wrapper = quote_path(shutil.which("docker") or ""), folder / "docker"
    wrapper.write_text(
        f'#!/bin/sh\n{real_docker} "$@" || exit\n[ "$1" != save ] || {real_docker} rmi --force "$2" >&2\n'
    )
    wrapper.chmod(0o755)
    env = {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}"}
    with ExitStack() as stack:
        docker("build", "--tag", fleet, "-", stdin=f"FROM {base}\nRUN echo {fleet} > /srv/home\n")
        stack.callback(subprocess.run, ["docker", "rmi", "--force", fleet], capture_output=True)
        stack.callback(remove_fleet_state, fleet)
        lb = stack.enter_context(LoadBalancer(*options, "--command", "python -m http.server -d /srv 5000"))
        deploy = ["deploy", fleet, "--push", "--url", f"http://127.0.0.1:{lb.port}"]
        start = time.monotonic()
        subprocess.run(
            [sys.executable, "-c", ALWAYS_UPLOADING_CLIENT, *deploy], env=env, check=True, capture_output=True
        )
        seconds = time.monotonic() - start
    return [
        f"`deploy --push` of one changed file to three replicas takes {seconds:.1f} s, including `--bake`."
    ]
