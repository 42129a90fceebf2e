"""The names and the labels that earlier releases have given to Docker's objects."""

import json

import pytest

from loadbalancer.backends.docker.containers.names import rank_container
from loadbalancer.backends.docker.volumes import anonymous
from loadbalancer.cli.compose.reading.choices import ComposeOptions, parse_choices
from loadbalancer.migrations.compose import lacks_compose_services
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
