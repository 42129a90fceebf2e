"""The default sample's side of the playground."""

import time

import pytest
from quart import Quart

from server import faults

TOKEN = {"Authorization": "Bearer secret"}


@pytest.fixture
def client():
    app = Quart(__name__)

    @app.get("/home")
    @app.get("/heartbeat")
    async def greet():
        return "An edited greeting"

    faults.add_fault_injection(app, "Server-7", "secret")
    return app.test_client()


async def test_only_the_playground_gets_the_name_in_a_header(client):
    assert (await client.get("/home?playground")).headers["X-Replica"] == "Server-7"
    assert "X-Replica" not in (await client.get("/home")).headers


async def test_failing_replica_passes_heartbeats_and_heals(client):
    await client.put("/fault/fail", headers=TOKEN)
    assert (await client.get("/home")).status_code == 500
    assert (await client.get("/heartbeat")).status_code == 200

    await client.put("/fault/none", headers=TOKEN)
    assert (await client.get("/home")).status_code == 200


async def test_freeze_ends_unless_it_is_renewed(client, monkeypatch):
    monkeypatch.setattr(faults, "FAULT_SECONDS", 0.05)
    started_at = time.monotonic()

    assert (await client.put("/fault/freeze", headers=TOKEN)).status_code == 200
    assert (await client.get("/heartbeat")).status_code == 200
    assert time.monotonic() - started_at > 0.04, "the heartbeat has waited"
