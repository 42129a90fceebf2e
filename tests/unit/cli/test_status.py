"""The table of `loadbalancer status`."""

import re
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
from rich.live import Live

from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.commands import inspect
from loadbalancer.cli.follow import status
from loadbalancer.cli.follow.status import RateMeter, build_replica_rows
from loadbalancer.cli.follow.status_render import describe_scaling
from tests.support.cli.responses import (
    make_row,
    make_status,
    make_summary,
)
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.harness import loadbalancer


def test_rates_need_two_samples_of_same_instance() -> None:
    rates = RateMeter()
    assert rates.update([make_row("one", 10), make_row("two", 5)], 100.0) == {"one": None, "two": None}
    assert rates.update([make_row("one", 30), make_row("two", 5)], 102.0) == {"one": 10.0, "two": 0.0}
    assert rates.update([make_row("one", 50, "b"), make_row("two", 4)], 103.0) == {"one": None, "two": None}
    assert rates.update([make_row("one", 51, "b"), make_row("two", 6, None)], 104.0) == {
        "one": 1.0,
        "two": None,
    }


def test_cells_show_the_load_and_the_rate() -> None:
    (cells,) = build_replica_rows([make_row("one", 7) | {"load": "overloaded"}], {"one": 2.5})
    assert cells == ("one", "up (overloaded)", "2", "shop:2", "3", "7", "2.5", "1", "0", "")


def test_load_that_equals_the_state_is_shown_once() -> None:
    (cells,) = build_replica_rows([make_row("one", 7) | {"state": "draining", "load": "draining"}], {})
    assert cells[1] == "draining"


def test_piped_status_lists_every_service_of_the_project(monkeypatch: pytest.MonkeyPatch) -> None:
    names = ["db", "shop"]
    scope = mock.Mock(services=names, project=mock.Mock(services=names), is_server_empty=False)
    scope.list_default_services.return_value = ["shop"]
    services = [
        make_summary(
            name, up=0, workers=[{"desired": 1, "up": 1, "replicas": [make_row(f"{name}-worker-1", 0)]}]
        )
        for name in (*names, "foreign")
    ]
    report = {"level": "good", "verdict": "", "problems": [], "certificates": [], "services": services}
    asked = []

    def respond(client: AdminClient, method: str, path: str, **_: Any) -> Any:
        if path.startswith("/lb/status"):
            asked.append(path)
            return {**report, "service": client.service}
        return {"replicas": [make_row(f"{client.service}-1", 0)]}

    monkeypatch.setattr(inspect, "get_scope", lambda: scope)
    monkeypatch.setattr(AdminClient, "call", respond)
    rows = loadbalancer("status", "--once").stdout.splitlines()
    assert [row.split()[0] for row in rows] == ["shop-1", "shop-worker-1", "db-1", "db-worker-1"]
    assert asked == ["/lb/status?also=db%2Cshop"], "each report makes the server examine every service"


@pytest.mark.virtual_time
async def test_joint_status_has_the_problems_of_its_services_and_no_others(world: ControlPlaneRig) -> None:
    async def read(address: str) -> tuple[str, set[str]]:
        _, report = await world.admin_request("GET", f"/lb/services/{address}")
        return report["level"], {problem["trouble"] + problem["title"] for problem in report["problems"]}

    # Two services each get a warning about an option, a failed deployment and an outage.
    def configure(image: str) -> str:
        tables = (service_table(name, image=image, min_replicas=1) for name in ("sick", "other"))
        return service_table("well") + "".join(tables)

    await world.start(configure("shop:1"))
    await world.settle()
    await world.restart("stop", configure("bad"))
    await world.settle()
    for name in ("sick", "other"):
        await world.admin_request("POST", f"/lb/services/{name}/pause", {"maintenance": True})

    level, problems = await read("sick/status")
    assert len(problems) == 3
    assert await read("well/status") == ("good", set())
    assert await read("well/status?also=well,sick") == (level, problems)

    _, report = await world.admin_request("GET", "/lb/services/well/status?also=sick")
    assert report["verdict"].startswith("1 of 2 services")


def test_live_table_survives_connection_error(monkeypatch: pytest.MonkeyPatch) -> None:
    version = {"version": 1, "image": None, "image_id": None}
    deployment = {"id": 0, "state": "idle", "from": None, "to": version}
    fleet = {"desired": 1, "replicas": [{**make_row("one", 1), "node": "rack-7"}]}
    seen = {"fleet": fleet, "deployment": deployment, "scaling": {"state": "off"}}
    seen["status"] = make_status("shop")
    answers: Iterator[Any] = iter(
        [seen, ConnectionError("nobody there\nis it up?"), seen, KeyboardInterrupt()]
    )
    pictures: list[str] = []

    def look() -> Any:
        answer: Any = next(answers)
        if isinstance(answer, BaseException):
            raise answer
        seen: dict[str, Any] = answer
        return seen

    def update(live: Live, picture: Any, **_: Any) -> None:
        with live.console.capture() as captured:
            live.console.print(picture)
        pictures.append(captured.get())

    monkeypatch.setattr(Live, "update", update)
    monkeypatch.setattr(status, "POLL_INTERVAL_SECONDS", 0)
    with pytest.raises(KeyboardInterrupt):
        status.show_live(look, ConnectionError)
    assert ["nobody there" in picture for picture in pictures] == [False, True, False]
    assert pictures[1].splitlines()[1] == "is it up?"
    assert all(re.search(r"\bone +up\b.*\brack-7\b", picture) for picture in pictures), "the last table stays"


@pytest.mark.wording
def test_formats_scaling_line() -> None:
    scaling: Any = {"state": "panic", "concurrency": 40, "had": 2, "wanted": 8, "target": 5.0, "reason": None}
    line = "scaling: panic, 40 in flight, 2 of 8 replicas for 5 each"
    assert describe_scaling(scaling) == line
    assert describe_scaling(scaling | {"reason": "so it is"}) == f"{line}; so it is"


@pytest.mark.virtual_time
async def test_piped_services_count_the_workers_of_a_database(world: ControlPlaneRig) -> None:
    database = '[service.db]\nimage = "db:1"\nweb = false\nprocess.main.command = "work"\n'
    await world.start(service_table("shop", replicas=2) + database)
    await world.settle()
    _, report = await world.admin_request("GET", "/lb/status")
    summaries = {summary["service"]: summary for summary in report["services"]}
    listed = (await world.call("GET", ""))["services"]
    counts = {one["service"]: inspect._format_count(one, summaries[one["service"]]) for one in listed}
    assert counts == {"shop": "2 of 2", "db": "1 of 1"}
