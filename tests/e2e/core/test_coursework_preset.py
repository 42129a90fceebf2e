"""`server/coursework/` behaves as the coursework does."""

import asyncio

from analysis.requests_per_replica import send_requests
from tests.support.harness import LoadBalancer


def test_replica_1_gets_most_requests_and_replicas_report_numbers() -> None:
    with LoadBalancer("--config", "server/coursework/fleet.toml") as lb:
        record = asyncio.run(send_requests(f"http://127.0.0.1:{lb.port}/home", 1000, 100))

    counts = record.count_by_replica()
    assert set(counts) == {"1", "2", "3"}
    # The expected count is 844. These limits are more than six standard deviations away.
    assert 770 < counts["1"] < 920
