"""Autoscaling destroys no data, and its end leaves no service stopped, in virtual time."""

import asyncio
import signal
from pathlib import PurePath

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.folders.file_kinds import FileKind
from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.fleet.model.container_data import ContainerData, WrittenFile
from tests.support.control.rig import ServiceBackend, service_table
from tests.support.fleet.fakes import advance_time

SLEEPS = {"target_concurrency": 5, "min_replicas": 0, "sleep_after": 20}
UPLOAD = WrittenFile(PurePath("/app/uploads/a.jpg"), FileKind.UPLOAD, PurePath("/app/uploads"))


class Containers:
    """The files of the simulated containers, by hostname."""

    def __init__(self):
        self.files = {}
        self.problem = ""
        self.seconds = 0.0
        self.inspected = []

    async def inspect(self, instance, rules):
        hostname = instance.identity.hostname
        self.inspected.append(hostname)
        files = [] if rules.disposable or self.problem else self.files.get(hostname, [])
        await asyncio.sleep(self.seconds)
        return ContainerData(hostname, files, self.problem)


@pytest.fixture
def containers(monkeypatch):
    containers = Containers()
    monkeypatch.setattr(ServiceBackend, "inspect_files", containers.inspect)
    return containers


def shop(**options):
    return service_table("shop", **options)


def list_members(world):
    return world.controllers["shop"].pool.replica_set.members()


def list_hostnames(world):
    return [replica.hostname for replica in list_members(world)]


async def list_problems(world):
    return (await world.call("GET", "/shop/status"))["problems"]


async def plan(world, **options):
    """Return the notes of a dry run of `up` about written files."""
    table = {"image": "shop:1", "host": "shop", "replicas": 1, **options}
    request = {"file": "lb.toml", "services": {"shop": {"options": table}}}
    status, result = await world.admin_request("PUT", "/lb/projects/shop?check=true", request)
    assert status == 200, result
    return [note for note in result["plan"]["notes"] if note["code"] == "deletes_files"]


@pytest.mark.parametrize("remedy", ["disposable", "deletion"])
@pytest.mark.virtual_time
async def test_idle_service_keeps_its_container_while_that_has_data(world, containers, remedy):
    await world.start(shop(**SLEEPS))
    containers.files["shop-1"] = [UPLOAD]
    await advance_time(100)
    assert list_hostnames(world) == ["shop-1"]
    assert len(containers.inspected) == 2
    assert len(world.logged(LogCode.SCALE_DOWN_REFUSED)) == 1

    assert await world.request("shop") == "shop"
    await advance_time(1)
    (problem,) = await list_problems(world)
    assert "/app/uploads/" in str(problem)
    assert "disposable" in str(problem)

    if remedy == "disposable":
        await world.apply(shop(**SLEEPS, disposable=["/app/uploads/"]))
        assert not await list_problems(world)
    else:
        containers.files.clear()
    await advance_time(22)
    assert not list_hostnames(world)
    assert not await list_problems(world)


@pytest.mark.virtual_time
async def test_disposable_ends_the_wait_at_once(world, containers):
    await world.start(shop(**SLEEPS))
    containers.files["shop-1"] = [UPLOAD]
    await advance_time(25)
    await world.apply(shop(**SLEEPS, disposable=["*"]))
    await advance_time(1)
    assert not list_hostnames(world)


@pytest.mark.virtual_time
async def test_service_without_data_sleeps_on_time(world, containers):
    await world.start(shop(**SLEEPS))
    await advance_time(18.5)
    assert not list_hostnames(world)


@pytest.mark.parametrize("minimum", [0, 1])
@pytest.mark.parametrize(("has_volumes", "kept"), [(False, ["shop-2"]), (True, ["shop-1", "shop-2"])])
@pytest.mark.virtual_time
async def test_other_replicas_leave_in_place_of_one_with_data(
    world, containers, monkeypatch, minimum, has_volumes, kept
):
    monkeypatch.setattr("loadbalancer.fleet.replica_manager.has_per_replica_data", lambda _: has_volumes)
    containers.files["shop-2"] = [UPLOAD]
    await world.start(shop(**SLEEPS | {"min_replicas": minimum}, replicas=3))
    await advance_time(65)
    assert list_hostnames(world) == kept


@pytest.mark.virtual_time
async def test_upload_during_the_check_is_kept(world, containers):
    containers.seconds = 25
    await world.start(shop(**SLEEPS))
    await advance_time(20)
    assert containers.inspected

    assert await world.request("shop") == "shop"
    containers.files["shop-1"] = [UPLOAD]
    await advance_time(60)
    assert list_hostnames(world) == ["shop-1"]


@pytest.mark.virtual_time
async def test_slow_check_does_not_delay_new_replicas(world, containers):
    containers.seconds = 25
    await world.start(shop(**SLEEPS))
    await advance_time(20)
    world.lb.standby_demand["shop"] = RequestDemand(20)
    await advance_time(3)
    assert len(list_hostnames(world)) == 4


@pytest.mark.parametrize(
    ("node", "had_data", "stays"), [("", False, True), ("node-2", False, False), ("node-2", True, True)]
)
@pytest.mark.virtual_time
async def test_unreadable_container_stays_unless_its_node_may_never_be_readable(
    world, containers, node, had_data, stays
):
    await world.start(shop(**SLEEPS))
    list_members(world)[0].serving_instance.set_node(node)
    if had_data:
        containers.files["shop-1"] = [UPLOAD]
        await advance_time(25)

    containers.problem = "the engine does not respond"
    await advance_time(70)
    assert bool(list_hostnames(world)) == stays
    assert ("disposable" in str(await list_problems(world))) == stays


@pytest.mark.parametrize(
    ("before", "after", "questions"),
    [
        ({}, SLEEPS, [True]),
        ({}, {"target_concurrency": 5, "min_replicas": 2}, [True]),
        ({"target_concurrency": 5}, SLEEPS, [True]),
        ({}, {**SLEEPS, "max_replicas": 1}, [False]),
        ({}, {**SLEEPS, "disposable": ["*"]}, []),
        (SLEEPS, {**SLEEPS, "target_concurrency": 9}, []),
        (SLEEPS, {"target_concurrency": 5}, []),
        (SLEEPS, {}, []),
    ],
)
@pytest.mark.virtual_time
async def test_up_asks_when_autoscaling_starts_or_its_minimum_falls(
    world, containers, before, after, questions
):
    await world.start(shop(**before))
    containers.files["shop-1"] = [UPLOAD]
    notes = await plan(world, **after)
    assert ["cost" in note for note in notes] == questions
    assert all("/app/uploads/" in note["message"] and "autoscaling" in note["message"] for note in notes)


@pytest.mark.parametrize(
    ("before", "after", "remaining"),
    [
        ({"min_replicas": 2}, {}, 1),
        ({"min_replicas": 2}, {"replicas": 2}, 2),
        ({"min_replicas": 2}, {"target_concurrency": 5, "min_replicas": 2}, 2),
        ({"replicas": 2}, {"target_concurrency": 5}, 2),
    ],
)
@pytest.mark.virtual_time
async def test_up_asks_only_if_the_configured_count_removes_a_replica(
    world, containers, before, after, remaining
):
    await world.start(shop(target_concurrency=5, **before))
    containers.files["shop-2"] = [UPLOAD]
    notes = await plan(world, **after)
    assert ["cost" in note for note in notes] == ([True] if remaining == 1 else [])

    await world.apply(shop(**after))
    await advance_time(1)
    assert len(list_hostnames(world)) == remaining


@pytest.mark.parametrize(("writer", "questions"), [("shop-1", []), (None, [True])])
@pytest.mark.virtual_time
async def test_lower_limit_asks_about_the_replica_that_leaves(world, containers, writer, questions):
    await world.start(shop())
    await world.call("POST", "/shop/processes/web/scale", {"replicas": 3})
    containers.files[writer or list_hostnames(world)[-1]] = [UPLOAD]

    notes = await plan(world, max_replicas=2)
    assert ["cost" in note for note in notes] == questions


@pytest.mark.parametrize(("before", "questions"), [(4, [True]), (3, [])])
@pytest.mark.virtual_time
async def test_up_asks_when_the_count_falls_to_its_default(world, containers, before, questions):
    await world.start(shop(replicas=before))
    await world.call("POST", "/shop/processes/web/scale", {"replicas": 4})
    containers.files = {hostname: [UPLOAD] for hostname in list_hostnames(world)}

    notes = await plan(world, replicas=3, keep_versions=4)
    assert ["cost" in note for note in notes] == questions


@pytest.mark.parametrize(
    ("before", "after", "words"),
    [
        ({"replicas": 2}, {}, "/app/uploads/"),
        ({}, {"image": "shop:2"}, "/app/uploads/"),
        ({}, {"replicas": 2}, None),
    ],
)
@pytest.mark.virtual_time
async def test_reload_logs_the_warnings_and_costs_of_apply(world, containers, before, after, words):
    await world.start(shop(**before))
    containers.files["shop-1"] = containers.files["shop-2"] = [UPLOAD]

    world.file.write_text(shop(**after))
    world.lb.signal(signal.SIGHUP)
    await advance_time(2)
    code = LogCode.CONFIG_APPLY_FAILED if words == "/app/uploads/" else LogCode.CONFIG_WARNING
    warnings = [line["reason"] for line in world.logged(code)]
    assert [words in warning for warning in warnings] == [True] * bool(words)


@pytest.mark.parametrize("how", ["apply", "deployment", "restart"])
@pytest.mark.virtual_time
async def test_configured_count_applies_when_autoscaling_ends_during_sleep(world, how):
    await world.start(shop(**SLEEPS, replicas=2))
    await advance_time(30)
    assert not list_hostnames(world)

    if how == "restart":
        await world.restart("stop", shop(replicas=2))
    else:
        await world.apply(shop(replicas=2, image="shop:2" if how == "deployment" else "shop:1"))
    await world.settle()
    assert len(world.running_images()["shop"]) == 2
    assert await world.request("shop") == "shop"


@pytest.mark.virtual_time
async def test_configured_count_applies_if_sleep_begins_while_the_change_waits(world):
    await world.start(service_table("blog") + shop(**SLEEPS))
    await world.apply(service_table("blog", image="blog:2", bake=60) + shop())
    await advance_time(30)
    assert not list_hostnames(world)

    await world.settle()
    assert await world.request("shop") == "shop"


@pytest.mark.parametrize(
    ("before", "count", "after"),
    [(SLEEPS, 3, {}), ({}, 0, {"keep_versions": 4}), (SLEEPS, 0, {**SLEEPS, "sleep_after": 30})],
)
@pytest.mark.virtual_time
async def test_other_edits_keep_the_count(world, before, count, after):
    await world.start(shop(**before))
    await world.call("POST", "/shop/processes/web/scale", {"replicas": count})
    await world.apply(shop(**after))
    await world.settle()
    assert len(list_hostnames(world)) == count
