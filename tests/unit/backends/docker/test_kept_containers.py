"""Which containers stay after they have left their replicas, and which of them `status` names."""

import asyncio
from datetime import UTC, datetime
from pathlib import PurePath

import pytest

from loadbalancer.artifacts.folders.file_kinds import FileKind
from loadbalancer.backends.docker.containers.adoption import ContainerAdopter
from loadbalancer.backends.docker.containers.kept_containers import list_kept_data
from loadbalancer.fleet.model.container_data import ContainerData, WrittenFile
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from tests.support.docker.stopped_containers import DATA, NO_DATA, VERSION, Engine


@pytest.mark.parametrize("data", [DATA, ContainerData("", problem="timed out")])
async def test_containers_without_data_never_push_out_one_with_data(data):
    engine = Engine()
    with_data = await engine.leave(data)
    others = [await engine.leave(NO_DATA) for _ in range(12)]
    await engine.leave(NO_DATA, "cron-report")

    assert [*engine.details] == [with_data, *others[-3:]]
    assert await engine.list_named() == [with_data]

    await engine.kept.release_images(["image"])
    assert len(engine.details) == 4
    await engine.kept.release_images(())
    assert [*engine.details] == [with_data]


@pytest.mark.parametrize("job", ["cron-report", "run", "release"])
async def test_each_job_keeps_its_last_ten_runs_with_data(job):
    engine = Engine()
    rare = await engine.leave(DATA, "cron-dump")
    runs = [await engine.leave(DATA, job) for _ in range(12)]
    assert await engine.list_named() == [rare, *runs[-10:]]

    del engine.details[runs.pop()]
    runs.append(await engine.leave(DATA, job))
    assert await engine.list_named() == [rare, *runs[-10:]]


@pytest.mark.parametrize(("job", "is_kept"), [("run", True), ("release", False), ("before", False)])
@pytest.mark.parametrize(("name", "kind"), [("config.json", FileKind.UNKNOWN), ("a.svg", FileKind.UPLOAD)])
async def test_only_a_database_is_data_in_a_deployment(job, is_kept, name, kind):
    engine = Engine()
    id = await engine.leave(ContainerData("", [WrittenFile(PurePath("/app", name), kind, None)]), job)

    assert (id in engine.details) is is_kept
    assert (await engine.kept.wait_for_job_data(id) is not None) is is_kept


@pytest.mark.parametrize("has_served_again", [False, True])
async def test_consent_ends_when_the_container_serves_again(has_served_again):
    engine = Engine()
    id = engine.add(DATA)
    now = engine.accepted[id] = asyncio.get_running_loop().time()
    instance = Instance(ReplicaIdentity("shop-1", 1), VERSION, id=id)
    instance.start_serving(now + (1 if has_served_again else -1))

    engine.kept.record_stop(instance)
    await engine.keep(id)
    assert await engine.list_named() == [id] * has_served_again


async def test_only_a_container_with_data_is_reused_and_its_consent_ends():
    engine = Engine()
    await engine.leave(NO_DATA, "shop-2")
    id = await engine.leave(DATA)
    engine.accepted[id] = 0
    await engine.leave(NO_DATA)
    assert await engine.list_named() == []

    (identity,) = engine.kept.list_reusable(VERSION)
    assert (await engine.kept.claim(Instance(identity, VERSION)))["Id"] == id
    await engine.keep(id)
    assert await engine.list_named() == [id]


async def test_next_load_balancer_inspects_a_container_that_has_just_left():
    engine = Engine()
    for fleet in ("site.shop", "site-2.shop"):
        id = engine.add(DATA, fleet=fleet)
        engine.details[id]["Name"] = f"/shop-1-left-{id}"
        engine.kept.adopt(dict(engine.details[id]))

    await engine.kept.sweeps.join()
    assert [container.service for container in await list_kept_data(engine, "site")] == ["shop"]


@pytest.mark.parametrize(
    ("hostname", "changes", "is_reused"),
    [
        ("shop-1", {}, True),
        ("shop-2", {}, False),
        ("shop-1", {"created_at": datetime(2030, 1, 1, tzinfo=UTC)}, False),
        ("shop-1", {"number": 2, "replicas_of": 1, "created_at": datetime(2030, 1, 1, tzinfo=UTC)}, True),
    ],
)
async def test_container_returns_only_to_its_own_replica_and_history(hostname, changes, is_reused):
    engine = Engine()
    await engine.leave(DATA)

    instance = Instance(ReplicaIdentity(hostname, 1), VERSION.model_copy(update=changes))
    assert (await engine.kept.claim(instance) is not None) == is_reused


async def test_container_whose_loss_had_consent_is_not_reused_if_it_is_empty():
    engine = Engine()
    id = engine.add(NO_DATA)
    engine.accepted[id] = 0
    await engine.keep(id)
    assert await engine.kept.claim(Instance(ReplicaIdentity("shop-1", 1), VERSION)) is None


async def test_container_that_the_user_has_removed_is_not_reused():
    engine = Engine()
    id = await engine.leave(DATA)
    del engine.details[id]

    assert await engine.kept.claim(Instance(ReplicaIdentity("shop-1", 1), VERSION)) is None


async def test_container_stays_named_if_a_later_inspection_would_miss_its_data():
    engine = Engine()
    id = await engine.leave(DATA)
    engine.data[id] = NO_DATA

    await engine.leave(NO_DATA)
    assert await engine.list_named() == [id]
    assert await engine.kept.claim(Instance(ReplicaIdentity("shop-1", 1), VERSION)) is not None


async def test_run_that_has_ended_during_a_crash_is_kept():
    engine = Engine()
    id = engine.add(DATA, "run")
    unused = dict.fromkeys(("networks", "tracker", "volumes", "anonymous_volumes", "stop"))
    adopter = ContainerAdopter(docker=engine, fleet="site.shop", kept=engine.kept, **unused)

    await adopter._end_leftover(engine.details[id], VERSION)
    await engine.kept.sweeps.join()
    assert await engine.list_named() == [id]
