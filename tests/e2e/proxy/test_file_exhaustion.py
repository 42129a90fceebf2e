"""Without free file descriptors, the load balancer ejects no replica. Clients wait or get an error."""

import threading
from collections.abc import Iterator

import pytest

from tests.support.harness import LoadBalancer, eventually, replica_command, request

MAX_OPEN_FILES = 90
"""Limit of open files. The process needs about 30; the other 60 are too few for 40 requests."""


@pytest.fixture(params=["fast", "asgi"])
def lb(request: pytest.FixtureRequest) -> Iterator[LoadBalancer]:
    options = ("--lane", request.param, "--command", replica_command("odd"), "--heartbeat-interval", "0.05")
    late = ("--heartbeat-timeout", "60")  # A heartbeat that is only late is not what this is about.
    running = LoadBalancer(*options, *late, "--max-fail-count", "2", "--queue-timeout", "5", replicas=2)
    running.wrap("sh", "-c", f'ulimit -n {MAX_OPEN_FILES} && exec "$0" "$@"')
    with running:
        yield running


def test_file_exhaustion_ejects_no_replica(lb: LoadBalancer) -> None:
    statuses: list[int] = []

    def ask() -> None:
        try:
            statuses.append(request(lb.port, "GET", "/slow?seconds=0.5").status)
        except OSError:
            statuses.append(0)

    threads = [threading.Thread(target=ask) for _ in range(40)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    # 0: the event loop closed the connection, because no file descriptor was free for it.
    assert set(statuses) <= {0, 200, 503}
    assert statuses.count(200) >= 15

    def as_before() -> bool:
        try:
            state = lb.state().values()
            served = request(lb.port, "GET", "/x").status == 200
        except OSError:
            return False  # No file descriptor is free yet.
        return served and all(entry["state"] == "up" and entry["restarts"] == 0 for entry in state)

    eventually(as_before, "it serves, and heartbeats that could not be sent were held against nobody")
