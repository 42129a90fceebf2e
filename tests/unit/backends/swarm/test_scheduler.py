"""The choice of nodes across services, and for replicas that have data on a node."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace

import pytest

from loadbalancer.backends.swarm.local_volumes import select_volume_labels
from loadbalancer.backends.swarm.placement import LABEL_DRAIN, Platform
from loadbalancer.backends.swarm.poller import ClusterSnapshot
from loadbalancer.backends.swarm.scheduler import SwarmScheduler
from loadbalancer.backends.swarm.task_watcher import NoEligibleNodeError
from loadbalancer.backends.swarm.volume_records import (
    LocalMounts,
    VolumeRecord,
    is_shared_volume,
    select_data_mounts,
)
from loadbalancer.config.service_spec import ProcessSpec, ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from tests.support.assertions import assert_mentions
from tests.support.swarm.nodes import make_node

DATA = {"data": "/data"}


class Swarm:
    """Three nodes, on which every reservation lasts until the end of the test."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.scheduler = SwarmScheduler()
        self.nodes = {name: make_node(name) for name in "abc"}
        self.records: list[VolumeRecord] = []
        self.spec = ServiceSpec()
        self.suspect: set[str] = set()
        self.obstacles: dict[str, str] = {}
        self.unreachable: dict[str, str] = {}

    def set_attribute(self, node: str, name: str, value: str) -> None:
        self.nodes[node] = replace(self.nodes[node], attributes={**self.nodes[node].attributes, name: value})

    def record(self, node: str, *users: str, source: str = "data") -> str:
        self.records.append(replace(VolumeRecord.create(source, node, node), users=frozenset(users)))
        return self.records[-1].config_name

    def place(
        self,
        number: int = 1,
        process: str = "web",
        fleet: str = "shop",
        mounts: LocalMounts | None = None,
        platforms: Sequence[Platform] = (),
    ) -> str:
        replica = ReplicaIdentity(f"{process}-{number}", number, process)
        instance = Instance(replica, ServiceVersion(spec=self.spec).for_process(process))
        snapshot = ClusterSnapshot(0, {}, self.nodes, self.records)
        reserve = self.scheduler.reserve(
            fleet, instance, snapshot, mounts or {}, self.suspect, platforms, self.obstacles, self.unreachable
        )
        return self._stack.enter_context(reserve).node_id


@pytest.fixture
def swarm() -> Iterator[Swarm]:
    with ExitStack() as stack:
        yield Swarm(stack)


async def test_unreachable_node_gets_only_the_replicas_of_its_volumes(swarm: Swarm) -> None:
    swarm.unreachable = {"a": "it cannot be reached"}
    assert {swarm.place(number) for number in range(1, 5)} == {"b", "c"}

    swarm.record("a")
    assert swarm.place(fleet="database", mounts=DATA) == "a"


async def test_spreads_single_replicas_of_many_services(swarm: Swarm) -> None:
    places = [swarm.place(fleet=f"shop.{number}") for number in range(12)]
    assert Counter(places) == {"a": 4, "b": 4, "c": 4}
    assert [swarm.place(fleet=f"shop.{number}") for number in range(12)] == places, "a deployment moves none"


async def test_spreads_each_process_type(swarm: Swarm) -> None:
    places = {
        (process, swarm.place(number, process)) for number in (1, 2, 3) for process in ("web", "mail", "pdf")
    }
    assert len(places) == 9
    assert swarm.scheduler.is_starting("shop")
    assert not swarm.scheduler.is_starting("blog")


async def test_process_type_has_its_own_placement(swarm: Swarm) -> None:
    processes = (ProcessSpec(name="pdf", placement=("node.id==b",)), ProcessSpec(name="mail"))
    swarm.spec = ServiceSpec(placement=("node.id==c",), processes=processes)
    assert [swarm.place(process=process) for process in ("web", "pdf", "mail")] == ["c", "b", "c"]


async def test_skips_nodes_of_other_platforms(swarm: Swarm) -> None:
    for node, architecture in zip("abc", ("amd64", "arm64", "amd64"), strict=True):
        swarm.set_attribute(node, "node.platform.os", "linux")
        swarm.set_attribute(node, "node.platform.arch", architecture)
    platforms = [{"OS": "linux", "Architecture": "arm64"}]
    assert {swarm.place(number, platforms=platforms) for number in (1, 2)} == {"b"}


async def test_all_users_of_a_volume_run_on_its_node(swarm: Swarm) -> None:
    swarm.record("c")
    swarm.set_attribute("c", LABEL_DRAIN, "")
    swarm.suspect = {"c"}

    assert [swarm.place(number, mounts=DATA) for number in (0, 1, 2, 3)] == ["c"] * 4
    assert swarm.place(process="mail", mounts=DATA) == "c"
    assert swarm.place(fleet="shop.backup", mounts=DATA) == "c"
    assert swarm.place(fleet="shop.db", mounts={"rows": "/data"}) == "a"


async def test_concurrent_first_starts_share_a_node(swarm: Swarm) -> None:
    users = [(1, "web"), (2, "web"), (1, "mail")]
    assert len({swarm.place(number, process, mounts=DATA) for number, process in users}) == 1


async def test_new_volume_gets_a_node_that_suits_the_workers(swarm: Swarm) -> None:
    swarm.spec = ServiceSpec(processes=(ProcessSpec(name="pdf", placement=("node.id==b",)),))
    assert [swarm.place(process=process, mounts=DATA) for process in ("web", "pdf")] == ["b", "b"]


async def test_replicas_keep_the_separate_copies_of_an_earlier_release(swarm: Swarm) -> None:
    swarm.record("c", "shop.web-1")
    swarm.record("b", "shop.web-2")
    assert [swarm.place(number, mounts=DATA) for number in (2, 1, 3, 0)] == ["b", "c", "c", "c"]


@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.parametrize(
    ("situation", "remedy"),
    [
        ("down", "bring it back"),
        ("drain", "docker node update --availability active c"),
        ("--placement", "change --placement"),
        ("left", "join again"),
        ("new node", "echo c2 c | docker config create -l loadbalancer.volume=data"),
    ],
)
async def test_waits_for_the_node_with_the_data(
    swarm: Swarm, number: int, situation: str, remedy: str
) -> None:
    record = swarm.record("c")
    node = swarm.nodes.pop("c")
    if situation == "--placement":
        swarm.nodes["c"] = node
        swarm.spec = ServiceSpec(placement=("node.id!=c",))
    elif situation == "down":
        swarm.nodes["c"] = replace(node, state="down")
    elif situation == "drain":
        swarm.nodes["c"] = replace(node, availability="drain")
    elif situation == "new node":
        swarm.nodes["c2"] = replace(node, id="c2")

    with pytest.raises(NoEligibleNodeError) as raised:
        swarm.place(number, mounts=DATA)

    assert Reason.from_source(raised.value).code is ReasonCode.VOLUME_UNAVAILABLE
    assert_mentions(str(raised.value), "'data'", "node c", situation, remedy, f"docker config rm {record}")


async def test_refuses_a_replica_whose_volumes_are_on_two_nodes(swarm: Swarm) -> None:
    records = swarm.record("a"), swarm.record("b", source="/srv")
    with pytest.raises(NoEligibleNodeError) as raised:
        swarm.place(mounts={**DATA, "/srv": "/srv"})
    assert_mentions(str(raised.value), "node a", "node b", *records)


def test_reads_the_labels_of_its_own_services_with_the_first_web_replica_first(swarm: Swarm) -> None:
    for node, user in (
        ("a", "shop.db.jobs"),
        ("a", "shop.web-10"),
        ("b", "shop.web-2"),
        ("c", "shops.web-1"),
    ):
        swarm.set_attribute(node, f"node.labels.loadbalancer.volumes.{user}", '{"data": "/data"}')
    swarm.set_attribute("c", "node.labels.loadbalancer.volumes.shop.web-3", "")

    assert select_volume_labels(swarm.nodes.values(), "shop") == [
        ("b", "shop.web-2", DATA),
        ("c", "shop.web-3", {}),
        ("a", "shop.web-10", DATA),
        ("a", "shop.db.jobs", DATA),
    ]


def test_only_local_volumes_and_writable_paths_hold_data() -> None:
    mounts: list[dict[str, object]] = [
        {"Type": "volume", "Source": "data", "Target": "/data"},
        {"Type": "bind", "Source": "/srv", "Target": "/srv"},
        {"Type": "volume", "Source": "fonts", "Target": "/fonts", "ReadOnly": True},
        {"Type": "bind", "Source": "/etc/localtime", "Target": "/etc/localtime", "ReadOnly": True},
        {"Type": "bind", "Source": "/run/app.sock", "Target": "/run/app.sock"},
        {"Type": "volume", "Target": "/scratch"},
        {"Type": "tmpfs", "Target": "/tmp"},
    ]
    assert select_data_mounts(mounts) == {"data": "/data", "/srv": "/srv", "fonts": "/fonts"}
    assert not is_shared_volume({"Driver": "local", "Options": None})
    assert is_shared_volume({"Driver": "local", "Options": {"type": "nfs"}})
    assert is_shared_volume({"Driver": "rclone"})


async def test_avoids_nodes_with_an_obstacle(swarm: Swarm) -> None:
    swarm.obstacles = {"a": "a lacks the image"}
    assert [swarm.place(number) for number in (1, 2, 3)] == ["b", "c", "b"]


async def test_obstacle_does_not_separate_a_replica_from_its_data(swarm: Swarm) -> None:
    swarm.record("b")
    swarm.obstacles = {"b": "b lacks the image"}
    with pytest.raises(NoEligibleNodeError) as raised:
        swarm.place(mounts=DATA)
    assert_mentions(str(raised.value), "b lacks the image")
