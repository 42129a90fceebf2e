"""Services of a Swarm: their configuration, who they are after a kill, and how their tasks end."""

from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.containers.config import build_labels
from loadbalancer.backends.swarm.placement import SwarmNode
from loadbalancer.backends.swarm.service_spec import (
    LABEL_SEQUENCE,
    build_mounts,
    get_service_env,
    parse_replica_services,
)
from loadbalancer.backends.swarm.service_spec import build_service_config as configuration
from loadbalancer.backends.swarm.state_store import shorten_fleet_name
from loadbalancer.backends.swarm.task_watcher import describe_task_exit
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from tests.support.assertions import get_reason_code

IDENTITY = ReplicaIdentity("S1", 1)


def build_service_config(service: ServiceSpec) -> dict[str, Any]:
    return configuration(
        IDENTITY,
        ServiceVersion(number=2, spec=service),
        image="sha256:x",
        labels={},
        networks=["n1"],
        objects={"Secrets": [], "Configs": []},
        grace=1.5,
        token=None,
    )


def test_options_reach_task_template() -> None:
    service = ServiceSpec(
        command="serve --port $PORT",
        port=80,
        env=(("A", "b=c"),),
        memory=64 << 20,
        cpus=0.5,
        pids_limit=7,
        placement=("node.role==worker", "spread=node.labels.zone"),
    )
    template = build_service_config(service)["TaskTemplate"]
    container = template["ContainerSpec"]
    assert container["Args"] == ["serve", "--port", "80"]
    assert {"A=b=c", "PORT=80", "HOSTNAME=S1", "SERVER_VERSION=2"} <= set(container["Env"])
    assert container["StopGracePeriod"] == 1_500_000_000
    assert template["Resources"]["Limits"] == {
        "MemoryBytes": 64 << 20,
        "NanoCPUs": 500_000_000,
        "Pids": 7,
    }
    assert template["Placement"]["Constraints"] == ["node.role==worker"]
    assert template["RestartPolicy"] == {"Condition": "none"}
    assert template["Networks"] == [{"Target": "n1", "Aliases": ["S1"]}]


@pytest.mark.parametrize(
    ("text", "template"),
    [
        ("k9{{x7", 'k9{{"{{"}}x7'),
        ("{{{.Node.ID}}}", '{{"{{"}}{.Node.ID}}}'),
        ('{{"{{"}}', '{{"{{"}}"{{"{{"}}"}}'),
        ('{"a":{"b":1}}', '{"a":{"b":1}}'),
    ],
)
def test_values_are_not_expanded_as_templates(text: str, template: str) -> None:
    config = build_service_config(ServiceSpec(env=(("KEY", text),), tmpfs=(f"/{text.replace(':', '')}",)))
    container = config["TaskTemplate"]["ContainerSpec"]
    assert f"KEY={template}" in container["Env"]
    assert container["Mounts"][0]["Target"] == f"/{template.replace(':', '')}"
    assert get_service_env({"Spec": config})["KEY"] == text


def test_volumes_become_mounts() -> None:
    volumes = ("data:/data:ro", "/srv:/srv:rslave", "/cache")
    assert build_mounts(ServiceSpec(volumes=volumes, tmpfs=("/tmp:size=64m,mode=1777",))) == [
        {"Type": "volume", "Source": "data", "Target": "/data", "ReadOnly": True},
        {"Type": "bind", "Source": "/srv", "Target": "/srv", "BindOptions": {"Propagation": "rslave"}},
        {"Type": "volume", "Target": "/cache"},
        {"Type": "tmpfs", "Target": "/tmp", "TmpfsOptions": {"SizeBytes": 64 << 20, "Mode": 0o1777}},
    ]


@pytest.mark.parametrize(
    "service",
    [
        ServiceSpec(volumes=("data:/data:z",)),
        ServiceSpec(volumes=("/data:/data:nocopy",)),
        ServiceSpec(tmpfs=("/tmp:noexec",)),
        ServiceSpec(tmpfs=("/tmp:size=much",)),
        ServiceSpec(tmpfs=("/tmp:mode=rw",)),
    ],
)
def test_rejects_unsupported_mount_options(service: ServiceSpec) -> None:
    with pytest.raises(BackendError, match="--volume" if service.volumes else "--tmpfs") as raised:
        build_mounts(service)
    assert raised.value.code is ErrorCode.INVALID_VOLUME


def make_service_inspection(
    name: str, version: int, succession: int | None, created: int = 1
) -> dict[str, Any]:
    labels = build_labels(IDENTITY, ServiceVersion(number=version), "fleet")
    if succession is not None:
        labels[LABEL_SEQUENCE] = str(succession)
    return {
        "ID": name,
        "CreatedAt": str(created),
        "Spec": {"Labels": labels, "TaskTemplate": {"ContainerSpec": {"Env": None}}},
    }


@pytest.mark.parametrize(
    ("services", "alive", "best"),
    [
        (
            [make_service_inspection("old", 1, 1), make_service_inspection("next", 2, None)],
            {"old", "next"},
            "old",
        ),
        (
            [make_service_inspection("old", 1, 1), make_service_inspection("next", 2, 2)],
            {"old", "next"},
            "next",
        ),
        ([make_service_inspection("old", 1, 1), make_service_inspection("next", 2, 2)], {"old"}, "old"),
        ([make_service_inspection("old", 1, 1), make_service_inspection("next", 2, None)], {"next"}, "next"),
        (
            [
                make_service_inspection("older", 1, 1),
                make_service_inspection("old", 1, 2),
                make_service_inspection("next", 2, None),
            ],
            {"older", "next"},
            "next",
        ),
    ],
)
def test_adopts_serving_service(services: list[dict[str, Any]], alive: set[str], best: str) -> None:
    for order in (services, services[::-1]):
        replicas, unknown = parse_replica_services(order)
        assert next(home.id for home in replicas if home.id in alive) == best
        assert unknown == []
        assert len(replicas) == len(services)


NODES = {
    "up": SwarmNode("up", "up", "ready", "active"),
    "down": SwarmNode("down", "down", "down", "active"),
    "lost": SwarmNode("lost", "lost", "unknown", "active"),
    "drained": SwarmNode("drained", "drained", "ready", "drain"),
}


@pytest.mark.parametrize(
    ("state", "desired", "node", "status", "code", "value"),
    [
        ("running", "running", "up", {}, None, ""),
        ("starting", "running", "up", {}, None, ""),
        ("pending", "running", "", {"Err": "no suitable node"}, None, ""),
        ("running", "running", "lost", {}, None, ""),
        ("running", "shutdown", "down", {}, ReasonCode.NODE_DOWN, "down"),
        ("running", "running", "down", {}, ReasonCode.NODE_DOWN, "down"),
        ("running", "shutdown", "drained", {}, ReasonCode.NODE_DRAINED, "drained"),
        ("running", "remove", "up", {}, ReasonCode.SERVICE_CHANGED, ""),
        ("failed", "shutdown", "up", {"ContainerStatus": {"ExitCode": 3}}, ReasonCode.EXITED, "3"),
        (
            "failed",
            "shutdown",
            "up",
            {"ContainerStatus": {"ExitCode": 137}},
            ReasonCode.KILLED,
            "64m",
        ),
        ("complete", "shutdown", "up", {"ContainerStatus": {"ExitCode": 0}}, ReasonCode.COMPLETED, "0"),
        (
            "rejected",
            "shutdown",
            "up",
            {"Err": "No such image: x"},
            ReasonCode.TASK_FAILED,
            "No such image: x",
        ),
        ("orphaned", "shutdown", "down", {}, ReasonCode.TASK_FAILED, ""),
    ],
)
def test_task_exit_reason(
    state: str, desired: str, node: str, status: dict[str, Any], code: ReasonCode | None, value: str
) -> None:
    task = {"Status": {"State": state, **status}, "DesiredState": desired, "NodeID": node}
    how = describe_task_exit(task, NODES, memory=64 << 20)
    assert (how is None, get_reason_code(how)) == (code is None, code)
    assert value in str(how)


def test_config_names_fit_length_limit() -> None:
    long = "a" * 63
    assert shorten_fleet_name("shop.api") == "shop.api"
    assert len(f"loadbalancer-{shorten_fleet_name(long)}-document-99999") <= 63
    assert shorten_fleet_name(long) != shorten_fleet_name(long + "b")


def test_passes_ulimits() -> None:
    container = build_service_config(ServiceSpec(ulimit=("memlock=5:-1",)))["TaskTemplate"]["ContainerSpec"]
    assert container["Ulimits"] == [{"Name": "memlock", "Soft": 5, "Hard": -1}]
