"""How a container starts and stops, and under which names it is reached, on Docker and in a Swarm."""

from typing import Any

import pytest

from loadbalancer.backends.docker.containers.config import build_aliases, needs_init
from loadbalancer.backends.docker.volumes.anonymous import list_anonymous_targets
from loadbalancer.backends.swarm import service_spec as swarm
from loadbalancer.config.service_spec import ProcessSpec, ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity

WEB, WORKER, JOB = (
    ReplicaIdentity("db-1", 1),
    ReplicaIdentity("db-a-b-1", 1, "a_b"),
    ReplicaIdentity("run", 0),
)


@pytest.mark.parametrize(
    ("options", "image", "expected"),
    [
        ({}, {}, True),
        ({}, {"Entrypoint": ["/entrypoint.sh"], "Cmd": ["/init"]}, True),
        ({"command": "worker"}, {"Entrypoint": ["/init"]}, False),
        ({}, {"Entrypoint": None, "Cmd": ["/sbin/init"]}, False),
        ({"command": "worker"}, {"Cmd": ["/sbin/init"]}, True),
        ({"entrypoint": "", "command": "worker"}, {"Entrypoint": ["/init"]}, True),
        ({"init": True}, {"Entrypoint": ["/init"]}, True),
        ({"init": False}, {}, False),
    ],
)
def test_init_process(options: dict[str, Any], image: dict[str, Any], expected: bool) -> None:
    assert needs_init(ServiceSpec(**options), image) is expected


@pytest.mark.parametrize(
    ("replica", "has_web", "name", "aliases"),
    [
        (WEB, True, "db", ["db-1", "db"]),
        (WORKER, True, "db", ["db-a-b-1", "db-a-b"]),
        (WORKER, False, "db", ["db-a-b-1", "db-a-b", "db"]),
        (WORKER, False, "", ["db-a-b-1"]),
        (JOB, False, "db", ["run"]),
    ],
)
def test_dns_names(replica: ReplicaIdentity, has_web: bool, name: str, aliases: list[str]) -> None:
    assert build_aliases(replica, ServiceSpec(has_web=has_web), name) == aliases


@pytest.mark.parametrize(
    ("replica", "entrypoint", "stop_signal"),
    [(WEB, ["start", "db-1"], "SIGQUIT"), (WORKER, [""], "SIGINT"), (JOB, ["start", "run"], None)],
)
def test_swarm_task_gets_the_options_of_its_type(
    replica: ReplicaIdentity, entrypoint: list[str], stop_signal: str | None
) -> None:
    worker = ProcessSpec(name="a_b", command="work", entrypoint="", stop_signal="SIGINT")
    spec = ServiceSpec(entrypoint="start $HOSTNAME", stop_signal="SIGQUIT", processes=(worker,))
    version = ServiceVersion(spec=spec).for_process(replica.process)
    config = swarm.build_service_config(
        replica, version, image="db", labels={}, networks=[], objects={}, grace=1, token=None
    )
    container = config["TaskTemplate"]["ContainerSpec"]
    assert (container["Command"], container.get("StopSignal")) == (entrypoint, stop_signal)


def test_swarm_names_only_the_volumes_that_have_no_source() -> None:
    spec = ServiceSpec(volumes=("named:/a/", "/b"), tmpfs=("/c:size=1m",))
    targets = list_anonymous_targets(spec, ["/a", "/c", "d/"])
    assert targets == ["/b", "/d"]
    mounts = swarm.build_mounts(swarm.name_anonymous_volumes(spec, targets, WORKER, "shop.db"))
    assert swarm.list_named_anonymous_volumes({"Spec": {"ContainerSpec": {"Mounts": mounts}}}) == targets
    assert len({mount["Source"] for mount in mounts if mount["Type"] == "volume"}) == 3
