"""The version history on a Swarm, with local images that only the manager has."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import eventually, loadbalancer
from tests.support.swarm.engines import (
    IMAGE,
    WAIT_TIMEOUT_SECONDS,
    OverlayNetwork,
    SwarmCluster,
    SwarmLoadBalancer,
)

ImageBuilder = Callable[[str], str]


def wait_until_replicas_are_gone(anchor: OverlayNetwork) -> None:
    """Wait until no container uses a test image. Swarm removes a container seconds after its service."""
    listing = ("ps", "--all", "--quiet", "--filter", f"label=test={anchor.name}")
    eventually(lambda: not anchor.engines.docker(*listing), "the replicas are gone", WAIT_TIMEOUT_SECONDS)


@pytest.fixture(scope="module")
def anchor(engines: SwarmCluster) -> Iterator[OverlayNetwork]:
    """Yield one network for all tests, because its removal takes seconds."""
    with OverlayNetwork(engines) as anchor:
        yield anchor


@pytest.fixture(scope="module")
def build(anchor: OverlayNetwork) -> Iterator[ImageBuilder]:
    """Yield a function that builds an image on the manager, moves the tag `anchor.name` to it, and returns
    its ID.
    """
    docker, image_ids = anchor.engines.docker, []

    def build_image(name: str) -> str:
        dockerfile = f"FROM {IMAGE}\nLABEL test={anchor.name} build={name}\n"
        docker("build", "--tag", anchor.name, "-", stdin=dockerfile)
        image_ids.append(docker("image", "inspect", "--format", "{{.Id}}", anchor.name))
        return image_ids[-1]

    yield build_image
    wait_until_replicas_are_gone(anchor)
    if left := {*image_ids} & {*docker("images", "--quiet", "--no-trunc").split()}:
        docker("rmi", "--force", *left)


@pytest.mark.long
def test_good_version_survives_failed_change_prune_and_restart(
    anchor: OverlayNetwork, build: ImageBuilder, tmp_path: Path
) -> None:
    docker, config = anchor.engines.docker, tmp_path / "lb.toml"
    config.write_text("")
    options = ("--image", anchor.name, "--pull", "never", "--placement", "node.role==manager")
    lb = SwarmLoadBalancer(anchor, *options, "--stop-timeout", "0", "--config", str(config), replicas=1)

    def run(*arguments: str) -> int:
        url = f"http://127.0.0.1:{lb.port}"
        return lb.run_in_network(lambda: loadbalancer(*arguments, "--url", url)).returncode

    def apply(text: str) -> int:
        config.write_text(text)
        return run("apply", str(config))

    def get_serving() -> tuple[bytes, str]:
        """Return the replica's response, which has its version number, and the image of its container."""
        image_id = docker("inspect", "--format", "{{.Image}}", lb.state()["Server-1"]["id"])
        return lb.call("GET", "/home").body, image_id

    good = build("good")
    with lb:
        buggy = build("buggy")
        assert (run("deploy", "--bake", "0"), get_serving()) == (0, (b"Server-1 2", buggy))
        assert (run("rollback"), get_serving()) == (0, (b"Server-1 1", good))
        # The tag still points to the rejected build.
        assert (apply('label = {team = "a"}'), get_serving()) == (0, (b"Server-1 3", good))
        assert (apply('user = "nonesuch"'), get_serving()) == (1, (b"Server-1 3", good))
        assert (run("rollback", "1"), get_serving()) == (0, (b"Server-1 1", good))

        assert lb.stop() == 0
        wait_until_replicas_are_gone(anchor)
        docker("image", "prune", "--force", "--filter", f"label=test={anchor.name}")
        mark = lb.mark()
        lb.start()
        lb.wait_for(LogCode.DEPLOYMENT_ROLLED_BACK, after=mark)
        assert get_serving() == (b"Server-1 1", good)


@pytest.mark.long  # `tests/unit/backends/swarm/test_scheduler.py` has the rule.
def test_replica_avoids_node_without_its_image(anchor: OverlayNetwork, build: ImageBuilder) -> None:
    build("good")
    options = ("--image", anchor.name, "--pull", "never", "--stop-timeout", "0", "--fresh")
    with SwarmLoadBalancer(anchor, *options, replicas=2):
        assert [*anchor.engines.task_nodes(anchor.name).values()] == [anchor.engines.manager] * 2
