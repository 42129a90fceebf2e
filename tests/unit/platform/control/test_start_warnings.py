"""What a start says about the options that differ from those of the last run."""

from unittest import mock

from loadbalancer.api.findings import to_notes
from loadbalancer.config.settings import Settings
from loadbalancer.fleet.model.backend import complete_backend
from loadbalancer.fleet.model.storage import StateCorruptedError
from loadbalancer.platform.control.planner import Planner
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import DesiredServiceList
from tests.support.fleet.fakes import FakeBackend
from tests.support.planned_server import PlannedServer

SHOP = {"command": "serve", "host": "shop.test"}
JOBS = {"cron": {"nightly": {"schedule": "@daily", "command": "true"}}}
DATA = {"command": "serve", "folder": ".", "persist": "data/"}


def configure(table):
    return PlannedServer("process").apply(table).server


async def start(before, after, fleets=None):
    """Return the notes, and the names of the services whose saved state was read."""
    stored = DesiredServiceList(wanted=tuple(before.entries), services=tuple(before.entries))
    loaded = []

    async def load_state(name):
        loaded.append(name)
        return (before.fleets if fleets is None else fleets).get(name)

    settings = Settings.model_validate({"backend": "process"})
    context = mock.Mock(settings=settings, declining_web=())
    planner = Planner(context, mock.Mock(controllers={}), lambda _: complete_backend(FakeBackend()))
    plan = await planner.plan_start(stored, after.entries, load_state)

    return to_notes(plan.findings), loaded


async def test_only_the_edited_services_are_read():
    before = {"shop": SHOP, "jobs": JOBS, "api": SHOP | {"path": "/api"}}
    after = before | {"shop": SHOP | {"replicas": 1}, "api": JOBS, "new": JOBS}

    _, loaded = await start(configure({"service": before}), configure({"service": after}))
    assert loaded == ["shop", "api"]


async def test_an_unreadable_state_gives_no_warning():
    before, after = configure({"command": "serve"}), configure({"replicas": 1})

    assert [note["code"] for note in (await start(before, after))[0]] == ["loses_web_process"]
    assert (await start(before, after, fleets={}))[0] == []


async def test_a_path_that_leaves_persist_is_a_cost(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    notes, _ = await start(configure(DATA), configure({"command": "serve", "folder": "."}))
    assert [(note["code"], note["cost"]) for note in notes] == [("detaches_data", "data")]


async def test_the_sample_makes_way_without_a_note():
    notes, _ = await start(configure({"replicas": 1}), configure({"service": {"shop": {"command": "serve"}}}))

    assert notes == []


async def test_a_command_from_deploy_is_not_taken_for_the_sample():
    before = configure({"replicas": 1})
    deployed = configure({"command": "serve"}).fleets["default"]
    fleet = deployed.model_copy(update={"config": before.fleets["default"].config})

    assert (await start(before, configure({"replicas": 2}), {"default": fleet}))[0] == []


async def test_a_damaged_state_does_not_end_the_checks(monkeypatch):
    monkeypatch.setattr(DesiredService, "load", mock.AsyncMock(side_effect=StateCorruptedError("damaged")))

    notes, _ = await start(configure({"command": "serve"}), configure({"replicas": 1}))
    assert [note["code"] for note in notes] == ["loses_web_process"]
