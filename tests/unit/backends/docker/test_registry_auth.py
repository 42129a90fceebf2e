"""The credentials of `docker login` reach the engine with each call that fetches an image."""

import asyncio
import base64
import json
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from aiohttp import test_utils, web
from structlog.testing import capture_logs

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.client import connect
from loadbalancer.backends.docker.images import registry_auth, resolver
from loadbalancer.backends.docker.images.registry_auth import load_credentials
from loadbalancer.backends.docker.images.resolver import resolve_image
from loadbalancer.backends.swarm.client import create_service, update_service
from loadbalancer.backends.swarm.poller import SwarmPoller
from loadbalancer.backends.swarm.task_watcher import TaskWatcher
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BackendError
from loadbalancer.fleet.rules.reason_codes import Reason
from loadbalancer.platform.status.remedies import explain_failure
from tests.support.harness import WAIT_TIMEOUT

ANNE = base64.b64encode(b"anne:secret:1").decode()
HELPER = """#!/bin/sh
read server
[ "$1 $server" = "get vault.example:5000" ] || { echo credentials not found; exit 1; }
echo '{"ServerURL": "vault.example:5000", "Username": "<token>", "Secret": "t0"}'
"""


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make the folder of Docker's own commands, and a credential helper."""
    helper = tmp_path / "docker-credential-vault"
    helper.write_text(HELPER)
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setattr(registry_auth, "HELPER_TIMEOUT_SECONDS", WAIT_TIMEOUT)
    logins = {"https://registry.example": {"identitytoken": "outdated"}}
    logins |= {"registry.example": {"auth": ANNE}, "https://index.docker.io/v1/": {"identitytoken": "t1"}}
    file = tmp_path / "config.json"
    file.write_text(json.dumps({"auths": logins, "credHelpers": {"vault.example:5000": "vault"}}))
    return file


@pytest.mark.parametrize(
    ("image", "login"),
    [
        ("registry.example/shop:2", {"username": "anne", "password": "secret:1"}),
        ("registry.example/team/shop@sha256:1f", {"username": "anne", "password": "secret:1"}),
        ("anne/shop", {"identitytoken": "t1"}),
        ("docker.io/anne/shop", {"identitytoken": "t1"}),
        ("vault.example:5000/shop", {"identitytoken": "t0"}),
        ("other.example/shop", None),
    ],
)
async def test_finds_credentials_per_registry(config: Path, image: str, login: dict[str, str] | None) -> None:
    found = await load_credentials(image)
    assert (found and {name: found[name] for name in found if name != "serveraddress"}) == login


@pytest.mark.parametrize(
    "text", ["", "[]", "{", '{"credsStore": "missing"}', '{"credsStore": "vault"}', None]
)
def test_ignores_unusable_config(config: Path, text: str | None) -> None:
    if text is None:
        config.unlink()
    else:
        config.write_text(text)
    assert asyncio.run(load_credentials("registry.example/shop")) is None


async def test_sends_credentials_for_pulls_and_swarm_services(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[tuple[str, Any, Any]] = []
    template = {"ContainerSpec": {"Image": "registry.example/shop:1"}}

    async def answer(request: web.Request) -> web.Response:
        text = request.headers.get("X-Registry-Auth")
        login = json.loads(base64.urlsafe_b64decode(text)) if text else {}
        if request.method == "POST":
            seen.append((request.path.rpartition("/")[2], login.get("username"), login.get("password")))
        if request.path.startswith("/v1.41/services/") and request.method == "GET":
            service = {"ID": "s1", "Version": {"Index": 7}, "Spec": {"TaskTemplate": template, "Labels": {}}}
            return web.json_response(service)
        if request.path.endswith("/logs"):
            return web.Response(body=b"\1\0\0\0\0\0\0\3hi\n")
        return web.json_response({"ID": "s1", "Id": "sha256:1", "RootFS": {}, "ApiVersion": "1.41"})

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    port = runner.addresses[0][1]
    monkeypatch.setenv("DOCKER_HOST", f"tcp://127.0.0.1:{port}")
    async with connect() as docker:
        await resolve_image(docker, ServiceSpec(image="registry.example/shop:1", pull="always"))
        await create_service(docker, "Server-1", {"TaskTemplate": template})
        await update_service(docker, "s1", lambda spec: spec.update(TaskTemplate=dict(template)))
        await update_service(docker, "s1", lambda spec: spec["Labels"].update(turn="2"))
        output = TaskWatcher(docker, SwarmPoller()).make_output("t1")
        assert [lines async for lines in output(5, False)] == [["hi"]]
    await runner.cleanup()
    anne = ("anne", "secret:1")
    assert seen == [("create", *anne), ("create", *anne), ("update", *anne), ("update", None, None)]


@asynccontextmanager
async def mock_engine(monkeypatch, answer_pull):
    async def describe(_):
        return web.json_response({"Id": "sha256:1", "RootFS": {}, "ApiVersion": "1.41"})

    app = web.Application()
    app.router.add_post("/v1.41/images/create", answer_pull)
    app.router.add_get("/{path:.*}", describe)
    async with test_utils.TestServer(app) as server:
        monkeypatch.setenv("DOCKER_HOST", f"tcp://127.0.0.1:{server.port}")
        async with connect() as docker:
            yield docker


@pytest.mark.parametrize(
    ("image", "suffix", "registry"),
    [
        ("anne/shop:1", "", registry_auth.DOCKER_HUB_URL),
        ("postgres:17", "", registry_auth.DOCKER_HUB_URL),
        ("anne/shop", ":latest", registry_auth.DOCKER_HUB_URL),
        ("registry.example:5000/shop", ":latest", "registry.example:5000"),
        (f"registry.example:5000/shop@sha256:{1:064}", "", "registry.example:5000"),
    ],
)
async def test_pull_names_one_image_and_the_registry_of_its_login(
    config, monkeypatch, image, suffix, registry
):
    config.write_text(json.dumps({"auths": {registry: {"auth": ANNE}}}))
    pulls = []

    async def answer(request):
        login = json.loads(base64.urlsafe_b64decode(request.headers["X-Registry-Auth"]))
        pulls.append((request.query["fromImage"], login["serveraddress"]))
        return web.json_response({"status": "done"})

    async with mock_engine(monkeypatch, answer) as docker:
        await resolve_image(docker, ServiceSpec(image=image, pull="always"))
    assert pulls == [(image + suffix, registry)]


async def test_helper_for_docker_hub_is_found_under_its_url(config):
    hub = registry_auth.DOCKER_HUB_URL
    config.with_name("docker-credential-vault").write_text(HELPER.replace("vault.example:5000", hub))
    config.write_text(json.dumps({"credHelpers": {hub: "vault"}}))

    assert await load_credentials("anne/shop") == {"identitytoken": "t0", "serveraddress": hub}


async def test_stalled_pull_names_its_limit(config, monkeypatch):
    monkeypatch.setattr(resolver, "PULL_IDLE_TIMEOUT_SECONDS", 0.125)

    async def stall(_):
        await asyncio.Event().wait()

    async with mock_engine(monkeypatch, stall) as docker:
        with pytest.raises(BackendError) as raised:
            await resolve_image(docker, ServiceSpec(image="anne/shop", pull="always"))

    assert raised.value.code is ErrorCode.IMAGE_PULL_FAILED
    assert "0.125" in str(raised.value)


@pytest.mark.parametrize("failure", [{"error": "denied"}, {"errorDetail": {"message": "denied"}}])
async def test_refused_pull_names_the_user_who_must_log_in(config, monkeypatch, failure):
    monkeypatch.setenv("LOGNAME", "balancer")

    async def refuse(_):
        return web.json_response(failure)

    async with mock_engine(monkeypatch, refuse) as docker:
        with pytest.raises(
            BackendError, match=r"denied.*sudo -H -u balancer .*docker login registry\.example"
        ):
            await resolve_image(docker, ServiceSpec(image="registry.example/shop", pull="always"))


@pytest.mark.parametrize("status", [200, 401])
async def test_expired_login_does_not_block_a_public_image(config, monkeypatch, status):
    logins = []

    async def answer(request):
        logins.append("X-Registry-Auth" in request.headers)
        if logins[-1]:
            return web.json_response({"error": "expired", "message": "expired"}, status=status)
        return web.json_response({"status": "done"})

    async with mock_engine(monkeypatch, answer) as docker:
        await resolve_image(docker, ServiceSpec(image="postgres:17", pull="always"))

    assert logins == [True, False]


async def test_private_image_reports_the_failure_of_its_login(config, monkeypatch):
    async def refuse(request):
        return web.json_response({"error": "expired" if "X-Registry-Auth" in request.headers else "unknown"})

    async with mock_engine(monkeypatch, refuse) as docker:
        with pytest.raises(BackendError, match="expired"):
            await resolve_image(docker, ServiceSpec(image="anne/shop", pull="always"))


def encode_progress(layer, status, **detail):
    return json.dumps({"id": layer, "status": status, "progressDetail": detail}).encode() + b"\r\n"


async def test_repeated_offsets_are_no_progress(config, monkeypatch):
    monkeypatch.setattr(resolver, "PULL_IDLE_TIMEOUT_SECONDS", 0.125)
    pulls = []

    async def repeat(request):
        pulls.append(request.query["fromImage"])
        response = web.StreamResponse()
        await response.prepare(request)
        with suppress(ConnectionError):
            for layer in "ab" * 500:
                await response.write(encode_progress(layer, "Downloading", current=ord(layer)))
                await asyncio.sleep(0.01)
        return response

    async with mock_engine(monkeypatch, repeat) as docker:
        with pytest.raises(BackendError) as raised:
            await resolve_image(docker, ServiceSpec(image="anne/shop", pull="always"))

    assert raised.value.code is ErrorCode.IMAGE_PULL_FAILED
    assert len(pulls) <= 1


@pytest.mark.virtual_time
async def test_slow_pull_completes_while_one_layer_advances():
    async def stream():
        for offset in range(10):
            await asyncio.sleep(resolver.PULL_IDLE_TIMEOUT_SECONDS / 2)
            yield {"id": "stalled", "status": "Downloading", "progressDetail": {"current": 1}}
            yield {"id": "slow", "status": "Downloading", "progressDetail": {"current": offset}}

    messages = [message async for message in resolver._iter_progress("shop", stream())]

    assert messages[-1]["progressDetail"] == {"current": 9}


async def test_downloaded_size_stays_while_a_layer_is_extracted(config, monkeypatch):
    monkeypatch.setattr(resolver, "PROGRESS_LOG_INTERVAL_SECONDS", 0)

    async def answer(_):
        return web.Response(
            body=encode_progress("a", "Downloading", current=89_000_000)
            + encode_progress("a", "Download complete")
            + encode_progress("a", "Extracting", current=3, units="s")
        )

    async with mock_engine(monkeypatch, answer) as docker:
        with capture_logs() as records:
            await resolve_image(docker, ServiceSpec(image="anne/shop", pull="always"))

    assert [record["megabytes"] for record in records if "megabytes" in record] == [89, 89, 89]


@pytest.mark.wording
@pytest.mark.parametrize(
    ("message", "is_limited"),
    [
        ("toomanyrequests: You have reached your pull rate limit", True),
        ("unexpected status from HEAD request: 429 Too Many Requests", True),
        ("manifest for anne/shop:429 not found", False),
    ],
)
async def test_rate_limit_is_not_called_a_private_or_missing_image(config, monkeypatch, message, is_limited):
    async def refuse(_):
        return web.json_response({"message": message}, status=500)

    async with mock_engine(monkeypatch, refuse) as docker:
        with pytest.raises(BackendError) as raised:
            await resolve_image(docker, ServiceSpec(image="anne/shop", pull="always"))

    advice = explain_failure(Reason.from_source(raised.value))
    assert ("try again later" in advice) == is_limited
    assert ("private" in advice or "image name" in advice) != is_limited
