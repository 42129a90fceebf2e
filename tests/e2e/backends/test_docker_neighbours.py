"""Several fleets on one Docker Engine, including fleets of earlier releases."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.fake_compose import compose_up
from tests.support.fake_engine import Container, FakeEngine
from tests.support.harness import LoadBalancer, eventually


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[FakeEngine]:
    with FakeEngine(tmp_path) as engine:
        yield engine


def aliases(container: Container) -> list[list[str]]:
    return [network["Aliases"] for network in container.networks.values()]


def test_prefixes_conflicting_container_name(engine: FakeEngine) -> None:
    with (
        engine.load_balancer("--fleet", "shop", replicas=1) as shop,
        engine.load_balancer("--fleet", "blog", replicas=1) as blog,
    ):
        assert (engine.names("shop"), engine.names("blog")) == (["Server-1"], ["blog-Server-1"])
        assert aliases(engine.find("blog-Server-1")) == [["Server-1"]]
        assert blog.members() == ["Server-1"]
        engine.kill("blog-Server-1")
        blog.wait_for(LogCode.REPLICA_UP, 2)
        eventually(lambda: engine.names("blog") == ["blog-Server-1"], "the replacement has the name")
        # The machine starts again, and the other project is faster.
        for lb in (shop, blog):
            lb.kill()
        for name in ("Server-1", "blog-Server-1"):
            engine.kill(name)
        for lb in (blog, shop):
            lb.start()
        eventually(
            lambda: (len(engine.names("shop")), len(engine.names("blog"))) == (1, 1),
            "the dead replicas are cleared away",
        )
        # A restart adopts the replica under either name.
        before = blog.state()["Server-1"]["id"]
        blog.kill()
        blog.start()
        assert blog.state()["Server-1"]["id"] == before
        # Alone, a fleet has the plain name again.
        assert shop.stop() == 0
        mark = blog.mark()
        engine.kill(before)
        blog.wait_for(LogCode.REPLICA_UP, after=mark)
        eventually(lambda: engine.names() == ["Server-1"], "it has the plain name")


OLDEST_LABELS = {"loadbalancer.version": "0.1.0"}
"""What the first releases with labels wrote, beside the fleet, the hostname and the number."""


def labels_of_later_releases(port: int) -> dict[str, str]:
    """Return what later releases wrote beside that."""
    return {
        "loadbalancer.image": "shop:1",
        "loadbalancer.version": "1",
        "loadbalancer.spec": f'{{"spec":{{"image":"shop:1","port":{port}}}}}',
        "loadbalancer.release": "0.1.0",
        "loadbalancer.replicas": "1",
        "loadbalancer.start": "a1b2c3",
    }


def start_legacy_replica(engine: FakeEngine, name: str, network: str, more: dict[str, str]) -> Container:
    """Start a replica of the fleet `default`, as earlier releases did in every project."""
    labels = {
        "loadbalancer.fleet": "default",
        "loadbalancer.hostname": "Server-1",
        "loadbalancer.number": "1",
        **more,
    }
    replica = engine.add(
        name, labels, network=network, Env=[f"PORT={engine.replica_port}", "SERVER_ID=Server-1"]
    )
    engine.start(replica)
    return replica


def make_load_balancer(engine: FakeEngine, ours: Container) -> LoadBalancer:
    return engine.load_balancer("--image", "shop:1", ours=ours, replicas=1)


def test_does_not_adopt_replicas_of_other_project(engine: FakeEngine) -> None:
    neighbour = start_legacy_replica(engine, "Server-1", "blog_default", OLDEST_LABELS)
    with make_load_balancer(engine, compose_up(engine, "shop")):
        assert engine.names("shop") == ["shop-Server-1"]
    assert engine.names("default") == ["Server-1"]
    assert neighbour.status == "running"


@pytest.mark.parametrize("later", [False, True])
def test_adopts_replicas_of_earlier_release(engine: FakeEngine, later: bool) -> None:
    labels = labels_of_later_releases(engine.replica_port) if later else OLDEST_LABELS
    replica = start_legacy_replica(engine, "Server-1", "shop_default", labels)
    with make_load_balancer(engine, compose_up(engine, "shop")) as lb:
        assert lb.state()["Server-1"]["id"] == replica.id
