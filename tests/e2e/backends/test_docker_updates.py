"""What becomes of replicas when Docker Compose replaces or removes the container of the load balancer.

The steps of Compose are written out here, because one machine has one version of Compose. Source:
`recreateContainer` in pkg/compose/convergence.go of Compose 2.26.1 and 2.39.1.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.fake_engine import Container, FakeEngine
from tests.support.harness import LoadBalancer


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[FakeEngine]:
    with FakeEngine(tmp_path) as engine:
        yield engine


def labels(project: str = "shop", service: str = "lb", replaces: str = "") -> dict[str, str]:
    """Return the labels that Compose gives the first container of a service."""
    return {
        "com.docker.compose.project": project,
        "com.docker.compose.service": service,
        "com.docker.compose.container-number": "1",
        "com.docker.compose.oneoff": "False",
        **({"com.docker.compose.replace": replaces} if replaces else {}),
    }


def update(engine: FakeEngine, lb: LoadBalancer, ours: Container, replaces: str) -> Container:
    """Replace the container of the load balancer, and start the other one, as `docker compose up` does."""
    successor = engine.add(
        f"{ours.id[:12]}_{ours.name}",
        labels(replaces=replaces),
        network="shop_default",
        ours=True,
        Env=["LOADBALANCER_IN_IMAGE=1"],
    )
    assert lb.stop() == 0
    engine.remove(ours)
    successor.name = ours.name
    engine.start(successor)
    return successor


@pytest.mark.parametrize(
    ("name", "replaces"),
    [
        ("shop-lb-1", "{id}"),  # Compose 2.26
        ("shop-lb-1", "lb-1"),  # Compose 2.39
        ("balancer", "balancer"),  # Compose 2.39, with `container_name: balancer`
    ],
)
def test_compose_update_keeps_replicas_and_down_removes_them(
    engine: FakeEngine, name: str, replaces: str
) -> None:
    ours = engine.add(name, labels(), network="shop_default", ours=True)
    engine.start(ours)
    with engine.load_balancer("--fleet", "shop", ours=ours, replicas=2) as lb:
        before = {name: replica["id"] for name, replica in lb.state().items()}
        ours = update(engine, lb, ours, replaces.format(id=ours.id))
        assert engine.names("shop") == ["Server-1", "Server-2"]
        lb.start()
        assert {name: replica["id"] for name, replica in lb.state().items()} == before
        # The labels stay, and the neighbours have theirs.
        engine.add("blog-lb-1", labels(project="blog", replaces="lb-1"))
        engine.add("shop-web-1", labels(service="web", replaces="web-1"))
    assert engine.names("shop") == []


def test_replicas_are_removed_if_the_replacement_is_another_program(engine: FakeEngine) -> None:
    ours = engine.add("shop-lb-1", labels(), network="shop_default", ours=True)
    engine.start(ours)
    with engine.load_balancer("--fleet", "shop", ours=ours, replicas=1):
        engine.add(f"{ours.id[:12]}_{ours.name}", labels(replaces=ours.id), network="shop_default")
    assert engine.names("shop") == []
