"""Bookings in containers with PostgreSQL, started with the command in the README."""

from collections.abc import Iterator

import pytest

from analysis.harness.docker_cli import docker
from tests.support.docker.project import ComposeProject
from tests.support.harness import HttpResponse, eventually


@pytest.fixture
def project(images: None) -> Iterator[ComposeProject]:
    if not docker("images", "--quiet", "postgres:17"):
        pytest.skip("no image postgres:17")
    with ComposeProject("bookings", LB_REPLICAS="0", LB_START_TIMEOUT="120") as running:
        yield running


@pytest.mark.long  # `tests/bookings` has these faults without containers.
def test_bookings_survive_database_and_replica_crash(project: ComposeProject) -> None:
    wanted = {"offer": "f1", "seats": 2, "customer": {"name": "Ada", "email": "ada@x.org"}}

    def book(key: str) -> HttpResponse:
        """Book, and repeat it while the answer is 503, as that asks clients to do."""
        replies = []

        def done() -> bool:
            replies.append(project.call("POST", "/bookings", wanted, Idempotency_Key=key))
            return replies[-1].status != 503

        eventually(done, "the database has time")
        return replies[-1]

    names = [f"{project.name}-node-{number}" for number in (1, 2)]
    assert project.call("POST", "/add", {"n": 2, "hostnames": names}).status == 200
    offer = {"title": "t", "capacity": 3, "price": 1}
    eventually(lambda: project.call("PUT", "/offers/f1", offer).status in (200, 201), "there is an offer")
    first = book("k1")
    assert first.status == 201
    docker("kill", f"{project.name}-postgresql-1", names[0])
    assert project.call("POST", "/bookings", wanted, Idempotency_Key="k2").status == 503
    docker("start", f"{project.name}-postgresql-1")
    eventually(lambda: project.call("GET", "/offers/f1").status == 200, "the database is back")
    again = book("k1")
    assert (again.status, again.body) == (201, first.body)
    assert book("k2").status == 409
