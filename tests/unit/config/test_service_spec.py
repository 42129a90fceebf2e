"""Storing a version in a container label and reading it back."""

import pytest

from loadbalancer.config.service_spec import FIRST_VERSION, ServiceSpec, ServiceVersion
from loadbalancer.platform.state.surroundings import complete_labelled_version

FULL = ServiceVersion(
    number=7,
    spec=ServiceSpec(
        image="shop:2",
        pull="never",
        command="serve --port $PORT",
        port=8080,
        env=(("TOKEN", "geheim"), ("MODE", "a=b\nc")),
        volumes=("data:/data:ro",),
        tmpfs=("/run:size=1m",),
        read_only=True,
        memory=64 << 20,
        cpus=0.5,
        pids_limit=20,
        user="1000:1000",
        labels=(("team", "shop"),),
        networks=("front", "back"),
    ),
    image_id="sha256:0123",
)


@pytest.mark.parametrize(
    "version", [FULL, FIRST_VERSION, ServiceVersion(number=2, spec=ServiceSpec(image="a"))]
)
def test_version_round_trips_through_label(version: ServiceVersion) -> None:
    environment = {"PATH": "/bin", **dict(version.spec.env)}
    assert ServiceVersion.from_label(version.to_label(), environment) == version


def test_label_and_repr_hide_env_values() -> None:
    for text in (FULL.to_label(), repr(FULL), str(FULL), str(FULL.spec)):
        assert "geheim" not in text
    assert "TOKEN" in FULL.to_label()


@pytest.mark.parametrize("label", ["", "3", "[]", "null", "{", '{"number": "x"}', '{"spec": {"env": 5}}'])
def test_invalid_label_yields_none(label: str) -> None:
    assert ServiceVersion.from_label(label, {}) is None


def test_missing_fields_default_to_options() -> None:
    """Releases began to note the heartbeat and the protocol at different times."""
    own = ServiceSpec(
        heartbeat_path="/new", heartbeat_status="200", upstream_protocol="h2c", start_timeout=120
    )

    def complete(spec):
        return complete_labelled_version(ServiceVersion(spec=spec), own).spec

    assert complete(ServiceSpec()) == own
    beat = ServiceSpec(heartbeat_path="/old", start_timeout=30)
    assert complete(beat) == beat.model_copy(update={"upstream_protocol": "h2c"})
    whole = beat.model_copy(update={"upstream_protocol": "http1"})
    assert complete(whole) == whole


def test_ignores_unknown_fields() -> None:
    label = '{"number":3,"colour":"blue","spec":{"image":"shop:3","gpus":2}}'
    assert ServiceVersion.from_label(label, {}) == ServiceVersion(number=3, spec=ServiceSpec(image="shop:3"))
