"""The configuration of a container that is cloned from a template."""

from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.containers.config import build_container_config
from loadbalancer.backends.docker.containers.template_config import add_binds
from loadbalancer.backends.docker.network import ReplicaNetwork
from loadbalancer.config.container_template import CONTENT_DIGEST_KEY, ContainerTemplate
from loadbalancer.config.service_spec import ProcessSpec, ServiceSpec, ServiceVersion
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.state.replicas import DesiredReplicas
from tests.support.container_templates import SECRET, make_inspect_data

WEB = ReplicaIdentity("web-1", 1)
WORKER = ReplicaIdentity("web-celery-1", 1, "celery")
JOB = ReplicaIdentity("web-run", 0)

CHECK = {"Test": ["CMD", "check"]}
NO_CHECK = {"Test": ["NONE"]}


def make_version(**config: Any) -> ServiceVersion:
    """Return a version in which the web process and a worker have equal templates."""
    template = ContainerTemplate.model_validate(make_inspect_data(**config))
    worker = ProcessSpec(name="celery", container_template=template)
    spec = ServiceSpec(image=template.image, container_template=template, processes=(worker,))
    return ServiceVersion(number=1, spec=spec, image_id=template.image_id)


def clone(version: ServiceVersion, replica: ReplicaIdentity, **image_config: Any) -> dict[str, Any]:
    network = ReplicaNetwork("1", "shop_default")
    version = version.for_process(replica.process)
    return build_container_config(replica, version, "shop", network, None, "web", image_config)


def test_a_clone_does_not_pass_for_a_container_of_compose() -> None:
    config = clone(make_version(), WEB, Labels={"com.docker.compose.service": "web", "vendor": "shop"})
    labels = {name: value for name, value in config["Labels"].items() if not name.startswith("loadbalancer.")}
    assert labels == {"com.docker.compose.service": "", "team": "shop"}
    assert config["NetworkingConfig"] == {"EndpointsConfig": {"shop_default": {"Aliases": ["web-1"]}}}


def test_a_removed_entry_point_stays_removed() -> None:
    assert clone(make_version(), WEB, Entrypoint=["init"])["Entrypoint"] == []


@pytest.mark.parametrize(
    ("replica", "image_check", "expected"),
    [(WEB, CHECK, CHECK), (WORKER, CHECK, NO_CHECK), (WORKER, None, CHECK), (JOB, None, NO_CHECK)],
)
def test_a_health_check_runs_only_where_it_was_meant_to(
    replica: ReplicaIdentity, image_check: object, expected: object
) -> None:
    config = clone(make_version(Healthcheck=CHECK), replica, Healthcheck=image_check)
    assert config["Healthcheck"] == expected


@pytest.mark.parametrize("hostname", ["node1", "9a"], ids=["a name", "the start of the container's ID"])
def test_a_configured_hostname_stays(hostname: str) -> None:
    version = make_version(Hostname=hostname)
    assert {clone(version, replica)["Hostname"] for replica in (WEB, JOB, WORKER)} == {hostname}
    assert clone(make_version(), WEB)["Hostname"] == "web-1"


def test_a_stored_template_without_a_digest_gets_that_of_its_version() -> None:
    stored = make_version().model_dump(mode="json", exclude_none=True) | {"image_content_digest": "content"}
    rebuilt = ContainerTemplate.model_validate(make_inspect_data(build=2) | {CONTENT_DIGEST_KEY: "content"})
    (version,) = DesiredReplicas.from_document({"format": 2, "versions": [stored]}).versions
    assert version.spec.templates == [rebuilt, rebuilt]
    assert make_version().spec.container_template != rebuilt


def test_only_a_worker_keeps_its_published_port() -> None:
    ports = {"5555/tcp": [{"HostPort": "5555"}]}
    version = make_version(host={"PortBindings": ports})
    published = [clone(version, replica)["HostConfig"]["PortBindings"] for replica in (WEB, JOB, WORKER)]
    assert published == [{}, {}, ports]


def test_a_label_has_no_secret_and_is_not_enough_to_start_a_container() -> None:
    label = make_version().to_label()
    assert SECRET not in label
    recovered = ServiceVersion.from_label(label, {})
    assert recovered is not None
    with pytest.raises(BackendError) as caught:
        clone(recovered, WEB)
    assert caught.value.code is ErrorCode.STATE_CORRUPTED


def test_an_inherited_volume_fills_the_anonymous_mount() -> None:
    host: dict[str, Any] = {"Binds": None, "Mounts": [{"Type": "volume", "Target": "/data/"}]}
    add_binds(host, ["first:/data", "second:/cache"])
    assert host == {
        "Binds": ["second:/cache"],
        "Mounts": [{"Type": "volume", "Target": "/data/", "Source": "first"}],
    }
