"""`depends-on`, on a whole control plane in virtual time."""

import asyncio
import signal
import tomllib
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.app.stop_timeout import compute_stop_seconds
from loadbalancer.config.dependencies import compute_stop_order
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.exit_reasons import describe_exit
from loadbalancer.platform.control import service_manager
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time, wait_until


def database(image: str = "db:1") -> str:
    """Return a service whose worker becomes healthy once it is not in `ControlPlaneRig.unhealthy`."""
    return (
        f'[service.db]\nimage = "{image}"\n[service.db.process.server]\ncommand = "serve"\n'
        'health-command = "ready"\nhealth-interval = 1\nstart-timeout = 300\nstop-timeout = 100\n'
    )


SHOP = service_table("shop", depends_on=["db"]) + '[service.shop.process.worker]\ncommand = "work"\n'


def record_stops(world: ControlPlaneRig) -> list[str]:
    """Make each stop take a while, and return the list that receives its beginning and its end."""
    events: list[str] = []

    async def stop(instance: Instance, grace: float) -> None:
        events.append(f"stopping {instance.host}")
        await asyncio.sleep(3)
        await stops[instance.host](instance, grace)
        events.append(f"stopped {instance.host}")

    stops = {name: backend.stop for name, backend in world.lb.backends.items()}
    for backend in world.lb.backends.values():
        backend.stop = stop  # type: ignore[method-assign]
    return events


@pytest.mark.slow
@pytest.mark.parametrize("release", ["", 'release-command = "1"\n'])
@pytest.mark.virtual_time
async def test_nothing_starts_before_its_dependency_is_healthy(world: ControlPlaneRig, release: str) -> None:
    world.unhealthy.add("db-server-1")
    await world.start(service_table("shop", depends_on=["db"]) + release + database())
    await advance_time(100)  # That is longer than the start timeout of `shop`.
    assert (world.running_images(), world.migrations) == ({"db": ["db:1"]}, [])
    if not release:
        (replica,) = (await world.call("GET", "/shop/replicas"))["replicas"]
        assert (replica["state"], replica["restarts"], "db" in replica["reason"]) == ("starting", 0, True)
    world.unhealthy.clear()
    await world.settle()
    assert await world.request("shop") == "shop"
    assert len(world.migrations) == bool(release)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_apply_reports_a_dependency_that_keeps_failing(
    world: ControlPlaneRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The change waits for minutes, and checking it twenty times a second is costly.
    monkeypatch.setattr(service_manager, "FAST_POLL_SECONDS", 1.0)

    await world.start(service_table("blog"))
    world.unhealthy.add("db-server-1")
    result = await world.apply(service_table("blog") + SHOP + database())
    assert [failure for failure in result["failures"] if "shop" in str(failure) and "db" in str(failure)]
    assert not world.engines["shop"].containers

    world.unhealthy.clear()
    assert not (await world.apply(service_table("blog") + SHOP + database()))["failures"]
    assert await world.request("shop") == "shop"


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_first_start_waits_for_a_dependency_that_keeps_failing(world: ControlPlaneRig) -> None:
    world.unhealthy.add("db-server-1")
    await world.start(SHOP + database())
    replica = world.controllers["shop"].pool.replica_set.replicas[0]
    await wait_until(lambda: replica.failure is not None, within=900)
    assert replica.failure is not None
    assert replica.failure.code is ErrorCode.DEPENDENCY_UNAVAILABLE

    world.unhealthy.clear()
    await advance_time(90)
    assert await world.request("shop") == "shop"


@pytest.mark.virtual_time
async def test_running_replicas_are_adopted_while_their_dependency_is_down(world: ControlPlaneRig) -> None:
    await world.start(SHOP + database())
    await world.settle()
    containers = [*world.engines["shop"].running]
    world.unhealthy.add("db-server-1")
    world.engines["db"].terminate(world.lb.backends["db"].container("db-server-1"), describe_exit(1))
    await world.restart("kill")
    assert await world.request("shop") == "shop"
    assert [*world.engines["shop"].running] == containers


@pytest.mark.slow
@pytest.mark.parametrize("is_database_first", [False, True])
@pytest.mark.virtual_time
async def test_migration_waits_for_the_deployment_of_its_database(
    world: ControlPlaneRig, is_database_first: bool
) -> None:
    await world.start(SHOP + database())
    await world.settle()
    world.unhealthy.add("db-server-1")
    tables = [service_table("shop", image="shop:2", depends_on=["db"], release_command="1"), database("db:2")]
    applied = asyncio.ensure_future(world.apply("".join(tables[::-1] if is_database_first else tables)))
    await advance_time(2)
    assert world.migrations == []
    world.unhealthy.clear()
    await applied
    await world.settle()
    assert len(world.migrations) == 1
    assert world.running_images() == {"shop": ["shop:2"], "db": ["db:2"]}


@pytest.mark.smoke
@pytest.mark.parametrize("how", ["shutdown", "apply"])
@pytest.mark.virtual_time
async def test_dependency_stops_last(world: ControlPlaneRig, how: str) -> None:
    await world.start(database() + SHOP)
    await world.settle()
    events = record_stops(world)
    if how == "apply":
        await world.apply(service_table("blog"))
        assert [*world.controllers] == ["blog"]
    else:
        world.lb.signal(signal.SIGTERM)
        await world.lb.spawn(world.lb.active.stop_background())
        assert events == ["stopping shop", "stopped shop"]
        await world.lb.spawn(world.lb.active.close())
    assert (events.count("stopped shop"), events[4:]) == (2, ["stopping db", "stopped db"])


@pytest.mark.virtual_time
async def test_adding_a_dependency_deploys_nothing(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop") + database())
    await world.settle()
    containers = [*world.engines["shop"].running]
    await world.apply(service_table("shop", depends_on="db") + database())
    await world.settle()
    assert [*world.engines["shop"].running] == containers


@pytest.mark.virtual_time
async def test_apply_refuses_to_remove_a_needed_service(world: ControlPlaneRig) -> None:
    await world.start(SHOP + database())
    status, message = await world.admin_request("PUT", "/lb/services", tomllib.loads(SHOP))
    assert (status, "'db'" in message) == (400, True)
    assert "db" in world.running_images()


@pytest.mark.parametrize(
    ("graph", "message"),
    [
        ({"a": ["a"]}, "a -> a"),
        ({"a": ["b"], "b": ["c"], "c": ["a"]}, "a -> b"),
        ({"a": ["default"]}, "'default'"),
    ],
)
def test_invalid_dependencies(tmp_path: Path, graph: dict[str, list[str]], message: str) -> None:
    file = tmp_path / "lb.toml"
    file.write_text("".join(service_table(name, depends_on=names) for name, names in graph.items()))
    with pytest.raises(SettingsError, match=message):
        load_configuration({"backend": "docker"}, file, {})


def test_stop_order_survives_a_cycle_between_old_and_new_options() -> None:
    graph = {"db": [], "shop": ["api", "gone"], "api": ["db"], "a": ["b"], "b": ["a"]}
    assert compute_stop_order(graph) == [["shop"], ["api"], ["db"], ["a", "b"]]


def test_unit_timeout_covers_the_dependency(tmp_path: Path) -> None:
    (file := tmp_path / "lb.toml").write_text(SHOP + "stop-timeout = 60\n" + database())
    assert compute_stop_seconds(load_configuration({"backend": "docker"}, file, {})) == 60 + 10 + 15 + 100


@pytest.mark.parametrize(
    ("keys", "edit", "dependents"),
    [
        pytest.param({}, {"image": "api:2"}, ["front"], id="deployed"),
        pytest.param({}, {"rate_limit": "10/s"}, None, id="settings"),
        pytest.param({}, {"image": "bad:2"}, None, id="failed"),
        pytest.param({"update_order": "stop-first"}, {"image": "bad:2"}, ["front"], id="failed-stop-first"),
    ],
)
@pytest.mark.virtual_time
async def test_deployment_names_the_dependents_of_new_containers(world, keys, edit, dependents):
    others = service_table("front", depends_on=["api"]) + service_table("blog")
    await world.start(service_table("api", **keys) + others)
    await world.settle()
    await advance_time(5)

    await world.apply(service_table("api", **keys, **edit) + others)
    await world.settle()

    state = await world.call("GET", "/api/deploy")
    assert state["id"] == 1
    assert state.get("dependents") == dependents


@pytest.mark.virtual_time
async def test_rollback_names_the_dependents(world):
    front = service_table("front", depends_on=["api"])
    await world.start(service_table("api") + front)
    await world.settle()
    await world.apply(service_table("api", image="api:2") + front)
    await world.settle()

    await world.call("DELETE", "/api/deploy")
    await world.settle()

    assert (await world.call("GET", "/api/deploy"))["dependents"] == ["front"]
