"""The readiness check of a clone, against real sockets."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from typing import cast

import pytest
import trustme
from aiodocker.containers import DockerContainer

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.containers import template_readiness
from loadbalancer.backends.docker.containers.template_readiness import TemplateReadinessCheck, run_healthcheck
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from tests.support.assertions import assert_mentions

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
BAD_REQUEST = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n"

GET = b"GE"
TLS_HANDSHAKE = b"\x16\x03"
FASTCGI_GET_VALUES = b"\x01\x09"


@asynccontextmanager
async def serve(
    responses: dict[bytes, bytes], tls: ssl.SSLContext | None = None
) -> AsyncIterator[TemplateReadinessCheck]:
    """Yield the check of a replica that picks its response by the first two bytes of the request."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(responses.get((await reader.read(65536))[:2], b""))

    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=tls) as server:
        instance = Instance(ReplicaIdentity("web-1", 1))
        instance.mark_started("id", "127.0.0.1", server.sockets[0].getsockname()[1])
        yield TemplateReadinessCheck(instance)


async def assert_fails_for_good(check: TemplateReadinessCheck, protocol: str) -> None:
    with pytest.raises(BackendError) as caught:
        await check()
    assert caught.value.code is ErrorCode.REPLICA_START_FAILED
    assert_mentions(str(caught.value), "plain HTTP", protocol)


@pytest.mark.parametrize("response", [OK, BAD_REQUEST], ids=["200", "400 for a foreign host"])
async def test_accepts_plain_http(response: bytes) -> None:
    async with serve({GET: response, TLS_HANDSHAKE: BAD_REQUEST}) as check:
        assert await check() == ""


async def test_rejects_tls() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("localhost").configure_cert(context)
    async with serve({GET: OK}, context) as check:
        await assert_fails_for_good(check, "TLS")


async def test_rejects_tls_behind_a_plain_400() -> None:
    async with serve({GET: BAD_REQUEST, TLS_HANDSHAKE: TLS_HANDSHAKE}) as check:
        await assert_fails_for_good(check, "TLS")


async def test_rejects_fastcgi() -> None:
    async with serve({FASTCGI_GET_VALUES: b"\x01\x0a"}) as check:
        await assert_fails_for_good(check, "FastCGI")


async def test_waits_for_a_server_that_only_disconnects() -> None:
    responses: dict[bytes, bytes] = {}
    async with serve(responses) as check:
        assert Reason.from_source(await check()).code is ReasonCode.HEALTH_CHECK_BROKEN
        responses[GET] = OK
        assert await check() == ""


async def test_runs_the_healthcheck_in_a_shell(monkeypatch: pytest.MonkeyPatch) -> None:
    results = ["exited with status 1", ""]

    async def run(container: DockerContainer, argv: Sequence[str]) -> str:
        assert argv == ["/bin/sh", "-c", "test -e /ready"]
        return results.pop(0)

    monkeypatch.setattr(template_readiness, "run_health_command", run)
    container = cast(DockerContainer, None)
    config = {"Healthcheck": {"Test": ["CMD-SHELL", "test -e /ready"]}}
    assert Reason.from_source(await run_healthcheck(container, config)).code is ReasonCode.UNHEALTHY
    assert await run_healthcheck(container, config) == ""
