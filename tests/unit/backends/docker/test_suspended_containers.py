"""Whether a replica starts in its stopped container, in a copy of its data, or in an empty container."""

import asyncio

import pytest

from loadbalancer.backends.docker.containers.suspended_containers import RELAPSE_SECONDS, SuspendedContainers
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.container_data import ContainerData
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.inspector import InstanceInspector
from loadbalancer.fleet.model.instance import Instance
from tests.support.docker.stopped_containers import DATA, NO_DATA, VERSION, Engine

pytestmark = pytest.mark.virtual_time

REPLICA = ReplicaIdentity("shop-1", 1)
OTHER_VERSION = ServiceVersion(number=2, spec=ServiceSpec(image="shop:2"), image_id="other")

UNREADABLE = ContainerData("", DATA.files, problem="timed out")


class Rig(Engine):
    def __init__(self):
        super().__init__()
        self.suspended = SuspendedContainers(self, "site.shop", "", self.kept, None)

    async def stop(self, id, *, uptime=1, has_failed=True, by_user=False):
        """Suspend a container that has served for `uptime` seconds, or never if that is 0."""
        instance = Instance(REPLICA, VERSION, id=id)
        instance.attach(InstanceInspector(instance.output, is_resumable=lambda: True))
        if uptime:
            await asyncio.sleep(1)
            instance.start_serving(asyncio.get_running_loop().time())
            await asyncio.sleep(uptime)
        if has_failed:
            instance.record_failure(BackendError("it has exited"))

        self.suspended.add(instance, is_stopped_by_user=by_user)
        return id

    async def claim(self, version=VERSION, *, has_sibling=False, **options):
        return await self.suspended.claim(Instance(REPLICA, version, **options), has_sibling=has_sibling)

    async def start(self, **options):
        """Return how the replica's next instance starts."""
        claim = await self.claim(**options)
        if claim and claim.to_copy is None:
            return "in place"
        return "copy" if claim and claim.to_copy else "empty"


@pytest.mark.parametrize(
    ("data", "starts", "failing_from"),
    [
        (DATA, ["in place", "in place", "copy", "in place", "copy"], 3),
        (NO_DATA, ["in place", "empty", "in place", "empty", "in place"], 5),
        (UNREADABLE, ["in place"] * 5, 3),
    ],
)
async def test_failed_starts_take_turns_with_a_new_container(data, starts, failing_from):
    rig = Rig()
    id = await rig.stop(rig.add(data))

    for number, expected in enumerate(starts):
        assert await rig.start() == expected
        assert rig.suspended.list_failing() == ["shop-1"] * (number >= failing_from)
        await rig.stop(id, uptime=0)

    await rig.stop(id, uptime=RELAPSE_SECONDS + 1)
    assert (rig.suspended.list_failing(), await rig.start()) == ([], "in place")


@pytest.mark.parametrize(
    ("ending", "expected"),
    [
        ({}, "empty"),
        ({"uptime": RELAPSE_SECONDS + 1}, "in place"),
        ({"by_user": True}, "in place"),
        ({"uptime": RELAPSE_SECONDS + 1, "has_failed": False}, "empty"),
    ],
)
async def test_container_without_data_gives_way_after_a_relapse_or_a_planned_stop(ending, expected):
    rig = Rig()
    id = await rig.stop(rig.add(NO_DATA))
    assert await rig.start() == "in place"

    await rig.stop(id, **ending)
    assert await rig.start() == expected


async def test_container_that_has_served_last_starts_and_the_others_are_kept():
    rig = Rig()
    last, earlier, never = (rig.add(DATA) for _ in range(3))
    await rig.stop(earlier)
    await rig.stop(last)
    await rig.stop(never, uptime=0)

    assert (await rig.claim()).details["Id"] == last
    await rig.kept.sweeps.join()
    assert await rig.list_named() == [earlier, never]


async def test_container_of_another_version_waits_for_a_rollback():
    rig = Rig()
    id = await rig.stop(rig.add(DATA))

    assert await rig.start(version=OTHER_VERSION) == "empty"
    assert (await rig.claim(has_sibling=True)).details["Id"] == id


@pytest.mark.parametrize(("status", "is_fresh"), [("exited", True), ("dead", False)])
async def test_container_that_must_not_start_is_kept(status, is_fresh):
    rig = Rig()
    id = await rig.stop(rig.add(DATA))
    rig.details[id]["State"]["Status"] = status

    assert await rig.start(is_fresh=is_fresh) == "empty"
    await rig.kept.sweeps.join()
    assert await rig.list_named() == [id]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "in place"),
        ({"is_fresh": True}, "empty"),
        ({"has_sibling": True}, "empty"),
        ({"has_sibling": True, "reuses_kept": True}, "in place"),
        ({"version": OTHER_VERSION}, "empty"),
    ],
)
async def test_kept_container_returns_beside_a_running_one_only_on_request(options, expected):
    rig = Rig()
    await rig.leave(DATA)
    assert await rig.start(**options) == expected


async def test_kept_container_does_not_displace_a_suspended_one():
    rig = Rig()
    id = await rig.stop(rig.add(NO_DATA))
    await rig.leave(DATA)
    assert (await rig.claim()).details["Id"] == id


@pytest.mark.parametrize(
    ("suffix", "uptime", "status", "is_renamed"),
    [
        ("", 0, "exited", True),
        ("", 1, "running", False),
        ("-next-1", 1, "exited", True),
        ("-next-1", 0, "exited", False),
        ("-former-1", 1, "exited", False),
    ],
)
async def test_shutdown_marks_the_container_that_starts_again(suffix, uptime, status, is_renamed):
    rig = Rig()
    id = await rig.stop(rig.add(DATA), uptime=uptime)
    rig.details[id]["Name"] += suffix
    rig.details[id]["State"] |= {"Status": status, "Running": status == "running"}

    await rig.suspended.give_up_names()
    assert (rig.details[id]["Name"] == f"/shop-1-stopped-{id}") == is_renamed


async def test_container_of_a_sample_is_deleted_when_it_leaves():
    rig = Rig()
    rig.kept.protects = lambda version: False
    await rig.stop(rig.add(DATA))

    await rig.suspended.discard(REPLICA)
    assert not rig.details


async def test_removed_container_gives_way_to_an_empty_one():
    rig = Rig()
    del rig.details[await rig.stop(rig.add(DATA))]

    await rig.suspended.give_up_names()
    assert await rig.start() == "empty"
