"""Starts a load balancer on the fake engine, as Compose would."""

from tests.support.fake_engine import Container, FakeEngine


def compose_up(engine: FakeEngine, project: str) -> Container:
    """Start the container of a load balancer, as a Compose project has it."""
    labels = {
        "com.docker.compose.project": project,
        "com.docker.compose.service": "lb",
        "com.docker.compose.container-number": "1",
    }
    ours = engine.add(f"{project}-lb-1", labels, network=f"{project}_default", ours=True)
    engine.start(ours)
    return ours
