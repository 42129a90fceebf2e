"""Long-term behavior of a Docker Engine: upgrades, warnings and open connections."""

import hashlib
import json
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.client import NEWEST_TESTED_API_VERSION, EngineClient, EngineConnectivity
from loadbalancer.backends.docker.containers.engine_defaults import EngineDefaultsDetector
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from tests.support.fake_engine import FakeEngine
from tests.support.harness import eventually, free_port


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[FakeEngine]:
    with FakeEngine(tmp_path) as engine:
        yield engine


def test_log_readers_need_no_engine_connections(engine: FakeEngine) -> None:
    with engine.load_balancer(replicas=3) as lb:
        for _ in range(40):
            with socket.create_connection(("127.0.0.1", lb.port)) as reader:
                reader.sendall(
                    b"GET /lb/logs?follow=true HTTP/1.1\r\nHost: x\r\n%b\r\n" % lb.admin_header_lines
                )
                answer = b""
                while answer.count(b"| hello") < 3:
                    answer += reader.recv(4096)
        eventually(lambda: engine.connections <= 3 + 10, "all readers share one connection for each replica")
        assert lb.call("POST", "/add", {"n": 1, "hostnames": ["S4"]}).status == 200
        engine.kill("S4")
        lb.wait_for(LogCode.REPLICA_UP, 2, replica="S4")
        assert lb.call("DELETE", "/rm", {"n": 1, "hostnames": ["S4"]}).status == 200
    assert engine.names() == []


@pytest.mark.parametrize(("oldest", "expected"), [("1.44", NEWEST_TESTED_API_VERSION), ("1.99", "1.99")])
async def test_avoids_untested_api_versions(engine: FakeEngine, oldest: str, expected: str) -> None:
    engine.versions = (oldest, "1.100")
    async with EngineClient(f"unix://{engine.path}", aiohttp.ClientTimeout()) as docker:
        await docker.images.list()
    assert engine.requests[-1] == f"GET /v{expected}/images/json"


@pytest.mark.parametrize(("permitted", "expected"), [(2**30, 2**20), (524_288, 524_288), (4096, None)])
async def test_asks_for_as_many_open_files_as_permitted(
    engine: FakeEngine, permitted: int, expected: int | None
) -> None:
    engine.versions = ("1.44", "1.52")
    engine.max_open_files = permitted
    async with EngineClient(f"unix://{engine.path}", aiohttp.ClientTimeout()) as docker:
        defaults = await EngineDefaultsDetector(docker, "shop", EngineConnectivity()).detect("shop", "1")
    assert (defaults.open_files, engine.names()) == (expected, [])


def test_avoids_a_taken_name_on_podman(engine: FakeEngine) -> None:
    engine.name_conflict_status = 500
    engine.add("Server-1", {})
    with engine.load_balancer("--fleet", "shop", replicas=1):
        assert engine.names("shop") == ["shop-Server-1"]


@pytest.mark.parametrize(("gateway", "is_remote"), [("127.77.255.254", False), ("198.51.100.1", True)])
def test_explains_an_unreachable_container_network(engine: FakeEngine, gateway: str, is_remote: bool) -> None:
    engine.gateway = gateway  # The load balancer only checks whether this machine has the address.

    # The timeout also limits the start of the container, which takes seconds on a busy machine.
    with engine.load_balancer("--start-timeout", "10", replicas=0) as lb:
        lb.expect_error(LogCode.REQUEST_FAILED)
        engine.replica_port = free_port()
        message = lb.call("POST", "/add", {"n": 1}).json["message"]
    assert ("--start-timeout" not in message) is is_remote, message
    assert ("Docker Desktop" in message) is is_remote, message


def test_renegotiates_api_version(engine: FakeEngine) -> None:
    engine.versions = ("1.12", "1.43")
    with engine.load_balancer(replicas=1) as lb:
        engine.versions = ("1.44", "1.52")
        engine.kill("Server-1")
        lb.wait_for(LogCode.REPLICA_UP, 2)
        engine.versions = ("1.12", "1.41")
        assert lb.call("POST", "/add", {"n": 1}).status == 200


@pytest.mark.parametrize("host", ["unix://{path}", ""])
def test_finds_engine_like_docker_cli(engine: FakeEngine, tmp_path: Path, host: str) -> None:
    """`DOCKER_HOST` wins over a chosen context, unless it is empty."""
    chosen = {"Endpoints": {"docker": {"Host": "unix:///nowhere" if host else f"unix://{engine.path}"}}}
    meta = tmp_path / ".docker/contexts/meta" / hashlib.sha256(b"other").hexdigest()
    meta.mkdir(parents=True)
    (meta / "meta.json").write_text(json.dumps(chosen))
    (tmp_path / ".docker/config.json").write_text('{"currentContext": "other"}')
    env = {"HOME": str(tmp_path), "DOCKER_HOST": host.format(path=engine.path)}
    with engine.load_balancer(replicas=1, env=env):
        assert engine.names() == ["Server-1"]


def test_logs_engine_warning_once(engine: FakeEngine) -> None:
    engine.warnings = ["Your kernel does not support memory limit capabilities. Limitation discarded."]
    with engine.load_balancer("--memory", "64m", replicas=2) as lb:
        warnings = [record["reason"] for record in lb.records if record.get("reason") in engine.warnings]
        assert warnings == engine.warnings


def test_reports_exit_code_without_logs(engine: FakeEngine) -> None:
    engine.logging["Type"], engine.immediate_exit_code = "none", 4
    with engine.load_balancer(replicas=1, wait_for_replicas=0) as lb:
        down = lb.wait_for(LogCode.REPLICA_DOWN)
        assert down["reason_code"] == ReasonCode.EXITED
        assert re.search(r"\b4\b", down["reason"])


def test_ignores_broken_container_health_check(engine: FakeEngine) -> None:
    engine.has_health_check = True
    with engine.load_balancer(replicas=3) as lb:
        before = lb.state()
        for name in before:
            engine.report_health(name, "unhealthy", failing=3, output="/bin/sh: curl: not found\n")
        assert lb.wait_for(LogCode.HEALTH_CHECK_IGNORED)["output"] == "/bin/sh: curl: not found"
        lb.kill()
        lb.start()  # Whoever adopts them knows as little.
        assert {name: replica["id"] for name, replica in lb.state().items()} == {
            name: replica["id"] for name, replica in before.items()
        }
        engine.report_health("Server-2", "healthy")
        engine.report_health("Server-1", "unhealthy", failing=4)
        down = lb.wait_for(LogCode.REPLICA_DOWN, replica="Server-1")
        assert down["reason_code"] == ReasonCode.UNHEALTHY


def test_applies_default_log_limits(engine: FakeEngine) -> None:
    with engine.load_balancer("--log-opt", "max-file=5", replicas=2):
        assert engine.names() == ["Server-1", "Server-2"]
        for name in engine.names():
            assert engine.find(name).host["LogConfig"]["Config"] == {"max-size": "10m", "max-file": "5"}
