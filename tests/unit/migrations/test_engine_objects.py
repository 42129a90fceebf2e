"""The names and the labels that earlier releases have given to Docker's objects."""

import json

import pytest

from loadbalancer.backends.docker.containers.names import rank_container
from loadbalancer.backends.docker.images import pulled
from loadbalancer.backends.docker.volumes import anonymous
from loadbalancer.cli.compose.reading.choices import ComposeOptions, parse_choices
from loadbalancer.migrations.compose import find_former_hostname, lacks_compose_services
from loadbalancer.migrations.containers import infer_spec, is_discarded, name_former_network
from loadbalancer.migrations.node_labels import list_volume_labels
from loadbalancer.migrations.volumes import list_unprefixed_volumes, read_first_copies


@pytest.mark.parametrize("hostname", ["web-1", "long-gone-1"])
def test_a_discarded_container_comes_last(hostname):
    suffixes = ("", "-next-1a", "-former-1a", "-former-1a-gone-2b")
    names = [f"shop-{hostname}{suffix}" for suffix in suffixes]
    ranks = [rank_container(name, hostname, "shop") for name in names]
    assert ranks == sorted({*ranks})


def test_a_marker_without_a_content_digest_is_read():
    labels = {
        anonymous.LABEL_ORDER: "1",
        anonymous.LABEL_IMAGE: "sha256:a",
        anonymous.LABEL_MOUNTS: '{"/data": "volume"}',
        anonymous.LABEL_REPLICA: "web-1",
    }
    [marker] = anonymous.parse_markers([{"Name": "marker", "Labels": labels}])
    assert (marker.mounts, marker.image_content) == ({"/data": "volume"}, "")


def test_only_named_volumes_lack_a_prefix():
    state = json.dumps({"volumes": ["data:/data:ro", "/srv/files:/files", "/cache", "my.db-1:/db"]})
    assert list_unprefixed_volumes(state, release="") == {"data", "my.db-1"}
    assert list_unprefixed_volumes(state, release="1.0.1") == set()


def test_only_a_marker_without_containers_has_first_copies():
    labels = {"loadbalancer.seeded.unfinished": "data", "loadbalancer.seeded.first-copies": "data-web-1-ab12"}
    assert read_first_copies(labels) == {"data": {"web-1": "data-web-1-ab12"}}
    assert read_first_copies(labels | {"loadbalancer.seeded.containers": "{}"}) is None


def test_workers_without_a_compose_service_are_recognized():
    assert lacks_compose_services(["jobs", None])
    assert not lacks_compose_services(["jobs"])
    assert not lacks_compose_services([])


@pytest.mark.parametrize(
    ("stored", "given", "applies"),
    [
        ({"options": {}}, (), True),
        ({"options": {}}, ("other.yaml",), False),
        ({"options": {"files": ["other.yaml"]}}, ("other.yaml",), True),
        ({"options": {}, "selected_files": []}, (), False),
    ],
)
def test_choices_without_selected_files_apply_whatever_compose_file_says(monkeypatch, stored, given, applies):
    monkeypatch.setenv("COMPOSE_FILE", "production.yaml")
    assert parse_choices(json.dumps(stored)).applies_to(ComposeOptions(files=given)) == applies


@pytest.mark.parametrize("text", ["", "[]", '{"options": 1}', '{"webs": 1}'])
def test_damaged_choices_are_an_error(text):
    with pytest.raises(ValueError, match=r"."):
        parse_choices(text)


@pytest.mark.parametrize(("environment", "port"), [({"PORT": "81"}, {"port": 81}), ({}, {})])
def test_a_container_without_a_spec_shows_its_port(environment, port):
    assert infer_spec("shop:1", environment) == {"image": "shop:1", **port}


def test_only_the_name_that_a_container_has_can_hide_the_marker():
    assert not is_discarded("a-gone-1", ["a-gone-1", "a-longer-name-than-that"])


def test_only_a_named_service_had_its_own_network():
    assert name_former_network("main.shop", "shop") == "loadbalancer-main.shop"
    assert name_former_network("main", "") == ""


@pytest.mark.parametrize(
    ("own", "replica", "former"), [("shop", "web-1", "web-1"), ("shop", "shop", ""), ("lb", "web-1", "")]
)
def test_a_replica_has_a_former_hostname_if_the_load_balancer_took_its_own(own, replica, former):
    load_balancer, container = ({"Config": {"Hostname": name}} for name in (own, replica))
    assert find_former_hostname("shop", load_balancer, container) == former


def test_node_labels_list_the_first_web_replica_first():
    values = {"jobs": "true", "web-10": "by hand", "web-2": '{"data": "/data"}'}
    attributes = {f"node.labels.loadbalancer.volumes.shop.{user}": value for user, value in values.items()}

    labels = list_volume_labels({"node": attributes | {"node.role": "manager"}})

    assert [label.user for label in labels] == ["shop.web-2", "shop.web-10", "shop.jobs"]
    assert [label.mounts for label in labels] == [{"data": "/data"}, {}, {}]


def test_the_record_of_a_pull_has_the_tag_that_release_1_14_has_given_it():
    digest = pulled._hash("sha256:" + "ab" * 32, "nginx:1.27")
    tag = pulled.PulledImages(None, "default.shop")._format_record(digest)
    assert tag == "loadbalancer-pulled:default.shop-adb796dda81b"
