"""What a guest gets while the load balancer changes, and which programs count as samples."""

import asyncio
from types import SimpleNamespace

import pytest
from pydantic import SecretStr
from quart import Quart

from loadbalancer.admin.auth.access import AdminAccess
from loadbalancer.admin.auth.token_auth import AdminAuth, add_auth
from loadbalancer.admin.error_handlers import add_error_handlers
from loadbalancer.api.problems import OUTPUT_SEPARATOR
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.config.services import runs_only_sample_code
from loadbalancer.config.settings import Settings
from loadbalancer.platform.service.sample_check import has_run_only_samples
from loadbalancer.platform.state.desired import DesiredService
from tests.support.admin.credentials import BEARER, TOKEN
from tests.support.admin.rig import DirectPeer

REASON = f"exited{OUTPUT_SEPARATOR}private output"


class Admin:
    """An admin API whose `/add` responds with a program's output."""

    def __init__(self, *, is_sample, is_generated=True, admin_guests=False):
        self.is_sample, self.deploys_during_request = is_sample, False
        access = AdminAccess(SecretStr(TOKEN), None, is_generated, "cat token", admin_guests)

        async def is_open():
            return self.is_sample

        app = Quart(__name__, static_folder=None)
        add_auth(app, AdminAuth(access, DirectPeer, is_open))
        add_error_handlers(app)
        self.client = app.test_client()

        @app.get("/lb/add")
        async def add():
            self.is_sample &= not self.deploys_during_request
            return {"replicas": [{"reason": REASON, "number": 1}]}

    async def read_reason(self, **options):
        response = await self.client.get("/lb/add", **options)
        (replica,) = (await response.json)["replicas"]
        assert replica["number"] == 1
        return replica["reason"]


async def test_a_guest_gets_the_output_of_a_sample_only():
    assert await Admin(is_sample=True, admin_guests=True).read_reason() == REASON
    assert await Admin(is_sample=False, admin_guests=True).read_reason() == "exited"


async def test_a_token_or_a_session_gets_the_output_where_guests_are_admitted():
    admin = Admin(is_sample=False, admin_guests=True)
    assert await admin.read_reason(headers=BEARER) == REASON

    await admin.client.post("/lb/session", json={"token": TOKEN})
    assert await admin.read_reason(headers={"Sec-Fetch-Site": "same-origin"}) == REASON


async def test_a_guest_is_refused_if_an_application_is_deployed_during_the_request():
    admin = Admin(is_sample=True)
    admin.deploys_during_request = True

    response = await admin.client.get("/lb/add")
    assert response.status_code == 401
    assert b"private output" not in await response.data


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [("HEAD", "/lb/add", 200), ("PUT", "/lb/add", 405), ("GET", "/lb/typo", 401)],
)
async def test_admin_guests_may_use_any_method_on_their_paths(method, path, status):
    response = await Admin(is_sample=False, admin_guests=True).client.open(path, method=method)
    assert response.status_code == status


@pytest.mark.parametrize("is_generated", [True, False])
async def test_a_refusal_names_only_the_ways_that_this_load_balancer_has(is_generated):
    response = await Admin(is_sample=False, is_generated=is_generated).client.get("/lb/add")
    message = (await response.json)["message"]

    assert ("admin-guests" in message) is is_generated
    assert ("cat token" in message) is is_generated


@pytest.mark.parametrize(("is_sample", "is_required"), [(True, False), (False, True)])
async def test_the_dashboard_of_a_sample_needs_no_session(is_sample, is_required):
    response = await Admin(is_sample=is_sample, admin_guests=True).client.get("/lb/session")
    session = (await response.json)["message"]

    assert (session["required"], session["valid"], session["signed_in"]) == (is_required, is_sample, False)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, True),
        ({"command": "python -m server likes"}, True),
        ({"command": "python -m loadbalancer.bundled server likes"}, True),
        ({"command": "python -m server", "image": Settings().image}, True),
        ({"command": "python -m server"}, False),
        ({"image": "shop"}, False),
        ({"release_command": "migrate"}, False),
        ({"code": "sha256:1234"}, False),
    ],
)
def test_which_versions_run_only_the_code_of_a_sample(fields, expected):
    assert runs_only_sample_code(ServiceSpec(**fields)) is expected


def make_service(*commands, env=()):
    versions = tuple(ServiceVersion(spec=ServiceSpec(command=command, env=env)) for command in commands)
    return SimpleNamespace(desired=DesiredService(versions=versions))


async def test_a_server_without_a_version_has_run_no_sample():
    assert await has_run_only_samples([make_service("")])

    assert not await has_run_only_samples([])
    assert not await has_run_only_samples([make_service(""), make_service()])


async def test_an_interpreter_that_hangs_admits_no_guest(tmp_path, monkeypatch):
    python = tmp_path / "python"
    python.write_text("#!/bin/sh\nexec /bin/sleep 60\n")
    python.chmod(0o755)
    monkeypatch.setattr("loadbalancer.backends.process.command._PROBE_TIMEOUT_SECONDS", 0.05)
    service = make_service("python -m server likes", env=(("PATH", str(tmp_path)),))

    assert not await has_run_only_samples([service])

    python.unlink()
    assert await has_run_only_samples([service])


async def test_a_deployment_that_begins_during_the_check_counts():
    service = make_service("python -m server likes")
    check = asyncio.create_task(has_run_only_samples([service]))
    await asyncio.sleep(0)
    service.desired = make_service("python -m server likes", "./shop").desired

    assert not await check
