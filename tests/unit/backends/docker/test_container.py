"""Recovering versions from the containers of a previous run."""

from typing import Any

from loadbalancer.backends.docker.containers.config import build_container_config, read_versions
from loadbalancer.backends.docker.network import ReplicaNetwork
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity

NETWORK = ReplicaNetwork("1", "front")


def make_inspection(number: int, image_id: str, version: ServiceVersion | None = None) -> dict[str, Any]:
    """Return the inspection of a container. Without a version, the container is of an earlier release."""
    if version is None:
        labels, environment, image = {"loadbalancer.version": "0.1.0"}, ["PORT=8080"], "old:latest"
    else:
        config = build_container_config(
            ReplicaIdentity(f"S{number}", number), version, "fleet", NETWORK, None
        )
        labels, environment, image = config["Labels"], config["Env"], config["Image"]
    return {
        "Id": str(number),
        "Created": f"2026-01-0{number}T00:00:00Z",
        "Image": image_id,
        "Config": {"Image": image, "Labels": labels, "Env": environment},
    }


def test_recovers_version_from_labels() -> None:
    second = ServiceVersion(number=2, spec=ServiceSpec(image="a", env=(("KEY", "v"),)), image_id="sha256:a")
    third = ServiceVersion(number=3, spec=ServiceSpec(image="a", command="x"), image_id="sha256:b")
    containers = [
        make_inspection(1, "sha256:a", second),
        make_inspection(2, "sha256:b", third),
        make_inspection(3, "sha256:a", second),
    ]
    assert read_versions(containers) == {"1": second, "2": third, "3": second}


def test_legacy_containers_are_grouped_by_image() -> None:
    versions = read_versions(
        [make_inspection(3, "sha256:y"), make_inspection(1, "sha256:x"), make_inspection(2, "sha256:x")]
    )
    old = ServiceSpec(image="old:latest", port=8080)
    first = ServiceVersion(number=1, spec=old, image_id="sha256:x")
    assert versions == {
        "1": first,
        "2": first,
        "3": ServiceVersion(number=2, spec=old, image_id="sha256:y"),
    }


def test_legacy_container_matches_known_version_by_image() -> None:
    known = ServiceVersion(number=1, spec=ServiceSpec(image="old:latest", port=8080), image_id="sha256:x")
    versions = read_versions(
        [
            make_inspection(1, "sha256:w"),
            make_inspection(2, "sha256:x"),
            make_inspection(3, "sha256:x", known),
        ]
    )
    assert versions["2"] == versions["3"] == known
    assert versions["1"].number == 2
