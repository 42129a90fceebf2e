"""With `heartbeat-port`, both of a replica's ports must work."""

import asyncio
import socket
from contextlib import asynccontextmanager, closing

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.sources import load_settings
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.health.probe.http2 import MultiProtocolProber
from loadbalancer.fleet.health.probe.prober import HeartbeatConfig
from loadbalancer.fleet.model.replica_load import ReportedLoad
from tests.support.assertions import assert_mentions, expect_error
from tests.support.fleet.programs import TEMPLATE
from tests.support.harness import WAIT_TIMEOUT

PROBER = MultiProtocolProber(HeartbeatConfig("/", WAIT_TIMEOUT))


@asynccontextmanager
async def serve_management_port(**options):
    """Yield a spec that names the port, and the request lines that it receives."""
    lines = []

    async def respond(reader, writer):
        with closing(writer):
            head = await reader.readuntil(b"\r\n\r\n")
            lines.append(head.splitlines()[0])
            writer.write(b"HTTP/1.1 204 No Content\r\nX-Load: draining\r\n\r\n")

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        yield ServiceSpec(heartbeat_path="/heartbeat", heartbeat_port=port, **options), lines


@pytest.mark.parametrize("options", [{}, {"upstream_protocol": "h2c"}, {"container_template": TEMPLATE}])
async def test_management_port_decides_while_the_request_port_is_open(options):
    async with serve_management_port(**options) as (spec, _):
        with socket.create_server(("127.0.0.1", 0)) as application:
            host, port = application.getsockname()
            assert await PROBER.probe(host, port, spec) is ReportedLoad.DRAINING

        miss = await PROBER.probe(host, port, spec)
        assert miss.refused
        assert_mentions(miss.reason, str(port))


async def test_closed_management_port_is_named():
    with socket.create_server(("127.0.0.1", 0)) as application:
        async with serve_management_port() as (spec, _):
            pass
        miss = await PROBER.probe(*application.getsockname(), spec)

    assert_mentions(miss.reason, "heartbeat-port", str(spec.heartbeat_port))
    assert_mentions(miss.hint, "heartbeat-port")


async def test_grpc_health_check_keeps_http2():
    async with serve_management_port(upstream_protocol="h2c", heartbeat_grpc="/") as (spec, lines):
        with socket.create_server(("127.0.0.1", 0)) as application:
            await PROBER.probe(*application.getsockname(), spec)

    assert lines == [b"PRI * HTTP/2.0"]


async def test_request_port_as_the_management_port_keeps_http2():
    async with serve_management_port(upstream_protocol="h2c") as (spec, lines):
        await PROBER.probe("127.0.0.1", spec.heartbeat_port, spec)

    assert lines == [b"PRI * HTTP/2.0"]


async def test_probe_needs_no_spec():
    async with serve_management_port() as (spec, _):
        assert await PROBER.probe("127.0.0.1", spec.heartbeat_port) is ReportedLoad.DRAINING


def test_processes_refuse_the_port():
    with expect_error(SettingsError, ErrorCode.UNSUPPORTED_BY_BACKEND, "LB_HEARTBEAT_PORT"):
        load_settings({}, None, {"LB_HEARTBEAT_PORT": "8081", "LB_BACKEND": "process"})


@pytest.mark.parametrize(
    "other", [{"LB_BACKEND": "docker"}, {"LB_BACKEND": "process", "LB_UPSTREAM": "http://shop"}]
)
def test_containers_and_external_servers_accept_the_port(other):
    settings = load_settings({}, None, {"LB_HEARTBEAT_PORT": "8081", **other})

    assert settings.service_spec().heartbeat_port == 8081
