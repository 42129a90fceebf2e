"""Fault injection and history checks of the scenarios."""

import math
import random
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from analysis.experiment_system import ExperimentSystem
from analysis.experiments.cache import predict_hit_ratio
from analysis.scenarios import ScenarioOptions
from analysis.scenarios.bookings_clients import BookingHistory
from analysis.scenarios.deployments import count_other_versions
from analysis.scenarios.faults import inject_faults
from loadbalancer.api.defaults import get_state_folder
from server.bookings.cache import VersionedCache

pytestmark = pytest.mark.slow


def test_staleness_starts_at_write_acknowledgement() -> None:
    history = BookingHistory(reads=[("a", 1, 4.9), ("a", 1, 5.5), ("a", 2, 9.0), ("a", 0, 3.0)])
    history.writes |= {"a": [(1, 1.0), (2, 5.0)], "b": [(7, 0.0)]}
    assert history.staleness() == [0.5, 2.0]


def test_predicted_hit_ratio_matches_simulation() -> None:
    rng = random.Random(1)
    for bookings, reads, entries in ((50, 600, 20), (10, 120, 20), (25, 300, 20)):
        hits = 0
        for _ in range(40):
            cache = VersionedCache[int](entries, lifetime=1e9, max_staleness=1e9)
            for _ in range(reads):
                key = str(rng.randrange(bookings))
                if cache.get(key, 0.0) is None:
                    cache.finish_read(cache.start_read(key, 0.0), 1, 1, math.inf)
            hits += cache.hits
        assert abs(hits / (40 * reads) - predict_hit_ratio(bookings, reads, entries)) < 0.02


class FakeAdminApi:
    """An admin API with a fleet of three, whose deployment replaces a replica at each look at it."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.deployment: dict[str, Any] = {"state": "idle", "replaced": 0, "reason": None}
        self.versions = [1, 1, 1]
        self.wanted = 1

    async def deploy(self, request: web.Request) -> web.Response:
        """Start a deployment, or look at it, or order it back."""
        state = self.deployment
        match request.method:
            case "POST":
                body = await request.json()
                self.calls.append(f"POST {body.get('command') or body['env']}")
                self.deployment = {"state": "replacing", "replaced": 0, "reason": None}
                self.wanted = max(self.versions) + 1
            case "DELETE":
                self.calls.append(f"DELETE after {state['replaced']}")
                self.deployment = {**state, "state": "rolling-back"}
                self.wanted = 1
            case _ if state["state"] == "replacing":
                self.versions[state["replaced"]] = self.wanted
                state["replaced"] += 1
                state["state"] = "done" if state["replaced"] == 3 else "replacing"
            case _ if state["state"] == "rolling-back":
                self.versions = [1, 1, 1]
                state["state"] = "rolled-back"
        return web.json_response({"message": self.deployment}, status=202)

    async def replicas(self, _: web.Request) -> web.Response:
        """The replicas."""
        rows = [{"version": version, "state": "up"} for version in self.versions]
        return web.json_response({"message": {"replicas": rows}})


@pytest.mark.parametrize(
    ("faults", "calls", "happened", "versions"),
    [
        (("deploy",), ["POST {'RELEASE': '2'}"], "deploy: done", [2, 2, 2]),
        (
            ("rollback", "deploy"),
            ["POST {'RELEASE': '2'}", "DELETE after 1"],
            "rollback: rolled-back",
            [1] * 3,
        ),
        (("bad-deploy",), ["POST false"], "bad-deploy: done (None)", [2, 2, 2]),
    ],
)
async def test_injects_deployment_faults(
    faults: tuple[str, ...],
    calls: list[str],
    happened: str,
    versions: list[int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fleet = FakeAdminApi()
    # The time of the scenario is over when the first deployment has begun.
    clock = SimpleNamespace(monotonic=lambda: 1.0 if fleet.calls else 0.0)
    monkeypatch.setattr("analysis.scenarios.faults.time", clock)
    app = web.Application()
    app.router.add_route("*", "/lb/deploy", fleet.deploy)
    app.router.add_get("/lb/replicas", fleet.replicas)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        async with aiohttp.ClientSession() as session:
            system = ExperimentSystem(runner.addresses[0][1], 0, "process", session, get_state_folder())
            plan = ScenarioOptions(seconds=1, faults=faults, every=0.01)
            found = await inject_faults(system, plan, 0.0)
            assert await count_other_versions(system) == 0
    finally:
        await runner.cleanup()
    assert (fleet.calls, fleet.versions) == (calls, versions)
    assert [text for _, text in found] == [happened]
