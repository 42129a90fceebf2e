"""The choice of nodes across services, and for replicas that have data on a node."""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace

import pytest

from loadbalancer.backends.swarm.placement import LABEL_DRAIN, Platform
from loadbalancer.backends.swarm.scheduler import SwarmScheduler
from loadbalancer.backends.swarm.task_watcher import NoEligibleNodeError
from loadbalancer.backends.swarm.volume_claims import LocalMounts, is_shared_volume, select_writable
from loadbalancer.config.service_spec import ProcessSpec, ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.instance import Instance, ReplicaIdentity
from tests.support.error_assertions import assert_mentions
from tests.support.swarm.nodes import make_node

DATA = {"data": "/data"}
WEB_LABEL = "loadbalancer.volumes.shop.web-1"


class Swarm:
    """Three nodes, on which every reservation lasts until the end of the test."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.scheduler = SwarmScheduler()
        self.nodes = {name: make_node(name) for name in "abc"}
        self.spec = ServiceSpec()
        self.suspect: set[str] = set()
        self.obstacles: dict[str, str] = {}

    def set_attribute(self, node: str, name: str, value: str) -> None:
        self.nodes[node] = replace(self.nodes[node], attributes={**self.nodes[node].attributes, name: value})

    def claim(self, node: str, label: str = WEB_LABEL) -> None:
        self.set_attribute(node, f"node.labels.{label}", json.dumps(DATA))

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
        reserve = self.scheduler.reserve(
            fleet, instance, self.nodes, mounts or {}, self.suspect, platforms, self.obstacles
        )
        return self._stack.enter_context(reserve).node_id


@pytest.fixture
def swarm() -> Iterator[Swarm]:
    with ExitStack() as stack:
        yield Swarm(stack)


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


@pytest.mark.parametrize("value", [json.dumps(DATA), "", "1"])
async def test_replica_stays_with_its_data(swarm: Swarm, value: str) -> None:
    swarm.set_attribute("c", f"node.labels.{WEB_LABEL}", value)
    swarm.set_attribute("c", LABEL_DRAIN, "")
    swarm.suspect = {"c"}
    assert swarm.place(mounts=DATA) == "c"
    assert swarm.place(2, mounts=DATA) == "a"


@pytest.mark.parametrize("label", [WEB_LABEL, "loadbalancer.volumes.shop.jobs"])
async def test_other_users_of_a_volume_join_it(swarm: Swarm, label: str) -> None:
    swarm.claim("c", label)
    assert swarm.place(0, mounts=DATA) == "c"
    assert swarm.place(mounts=DATA) == "c"
    assert swarm.place(process="mail", mounts=DATA) == "c"
    assert swarm.place(fleet="shop.backup", mounts=DATA) == "c"
    assert swarm.place(fleet="shop.db", mounts={"rows": "/data"}) == "a"


async def test_concurrent_first_starts_share_a_node(swarm: Swarm) -> None:
    assert swarm.place(mounts=DATA) == swarm.place(process="mail", mounts=DATA)


@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.parametrize("problem", ["down", "drain", "--placement"])
async def test_waits_for_the_node_with_the_data(swarm: Swarm, number: int, problem: str) -> None:
    if problem == "--placement":
        swarm.spec = ServiceSpec(placement=("node.id!=c",))
    else:
        swarm.nodes["c"] = make_node("c", **{"state" if problem == "down" else "availability": problem})
    swarm.claim("c")
    if (number, problem) == (0, "--placement"):  # The user keeps this job away from the data.
        assert swarm.place(number, mounts=DATA) == "a"
        return
    with pytest.raises(NoEligibleNodeError) as raised:
        swarm.place(number, mounts=DATA)
    assert_mentions(str(raised.value), "/data", problem, f"docker node update --label-rm {WEB_LABEL} c")


def test_only_local_writable_mounts_hold_data() -> None:
    mounts: list[dict[str, object]] = [
        {"Type": "volume", "Source": "data", "Target": "/data"},
        {"Type": "bind", "Source": "/srv", "Target": "/srv"},
        {"Type": "volume", "Source": "fonts", "Target": "/fonts", "ReadOnly": True},
        {"Type": "bind", "Source": "/run/app.sock", "Target": "/run/app.sock"},
        {"Type": "volume", "Target": "/scratch"},
        {"Type": "tmpfs", "Target": "/tmp"},
    ]
    assert select_writable(mounts) == {"data": "/data", "/srv": "/srv"}
    assert not is_shared_volume({"Driver": "local", "Options": None})
    assert is_shared_volume({"Driver": "local", "Options": {"type": "nfs"}})
    assert is_shared_volume({"Driver": "rclone"})


async def test_avoids_nodes_with_an_obstacle(swarm: Swarm) -> None:
    swarm.obstacles = {"a": "a lacks the image"}
    assert [swarm.place(number) for number in (1, 2, 3)] == ["b", "c", "b"]


async def test_obstacle_does_not_separate_a_replica_from_its_data(swarm: Swarm) -> None:
    swarm.claim("b")
    swarm.obstacles = {"b": "b lacks the image"}
    with pytest.raises(NoEligibleNodeError) as raised:
        swarm.place(mounts=DATA)
    assert_mentions(str(raised.value), "b lacks the image")
