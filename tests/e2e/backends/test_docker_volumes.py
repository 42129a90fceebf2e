"""Volume names across Compose projects, including projects of earlier releases."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker import compose_labels
from loadbalancer.backends.docker.volumes.compose_names import LABEL_PROJECT, Labels, resolve_volume_name
from tests.support.fake_compose import compose_up
from tests.support.fake_engine import FakeEngine
from tests.support.frozen.documents import FROZEN, read_document
from tests.support.frozen.engine import DOCUMENT_LABEL, encode_text
from tests.support.harness import LoadBalancer


@contextmanager
def run_project(engine: FakeEngine, project: str) -> Iterator[LoadBalancer]:
    ours = compose_up(engine, project)
    lb = engine.load_balancer("--fleet", project, "--volume", "data:/data:ro", ours=ours, replicas=1)
    with lb:
        yield lb
    engine.remove(ours)


def mounted_volume(engine: FakeEngine, project: str) -> str:
    """Start a project, and return the volume of a new replica, which the log has to name."""
    with run_project(engine, project) as lb:
        volume: str = lb.wait_for(LogCode.VOLUME_IN_USE)["volume"]
        assert engine.find(lb.state()["Server-1"]["id"]).host["Binds"] == [f"{volume}:/data:ro"]
    return volume


def test_each_project_has_its_own_volume(tmp_path: Path) -> None:
    with FakeEngine(tmp_path) as engine:
        assert [mounted_volume(engine, one) for one in ("shop", "staging")] == ["shop_data", "staging_data"]


@pytest.mark.parametrize("release", ["0.2.0", "1.0.0"])
def test_keeps_volume_of_earlier_release(tmp_path: Path, release: str) -> None:
    with FakeEngine(tmp_path) as engine:
        file = FROZEN / "cases" / f"unprefixed-volume-{release}" / "state.json"
        objects = read_document(file, {"PORT": str(engine.replica_port)})

        for name, labels in {
            **objects["volumes"],
            "shop_data": {compose_labels.LABEL_PROJECT: "shop"},
        }.items():
            if DOCUMENT_LABEL in labels:
                labels[DOCUMENT_LABEL] = encode_text(labels[DOCUMENT_LABEL])
            engine.volumes[name] = {"Id": "", "Name": name, "Labels": labels}
        for name, config in objects["containers"].items():
            engine.add(name, config["Labels"], network="shop_default", **config).status = "exited"

        found = [mounted_volume(engine, project) for project in ("shop", "staging", "shop")]
        assert found == ["data", "staging_data", "data"]


@pytest.mark.parametrize(
    ("volumes", "users", "chosen"),
    [
        pytest.param({"data": {}}, [], "data", id="made by hand, or left by a fleet"),
        pytest.param({"data": {}}, ["blog"], "shop_data", id="of a neighbour"),
        pytest.param({"data": {}}, ["blog", "shop"], "data", id="shared until now"),
        pytest.param(
            {"data": {compose_labels.LABEL_PROJECT: "blog"}}, ["blog"], "data", id="by its whole name"
        ),
        pytest.param({"data": {}, "shop_data": {}}, [], "shop_data", id="of the Compose file"),
        pytest.param({"data": {}, "shop_data": {LABEL_PROJECT: "shop"}}, ["shop"], "shop_data", id="chosen"),
        pytest.param({}, ["shop"], "shop_data", id="removed"),
    ],
)
def test_resolves_volume_name(volumes: dict[str, Labels], users: list[str], chosen: str) -> None:
    assert resolve_volume_name("data", "shop", volumes, users) == chosen
