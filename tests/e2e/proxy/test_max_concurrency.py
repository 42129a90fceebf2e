"""`--max-concurrency` with real requests, in both lanes and with proxy processes."""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, eventually, replica_command
from tests.support.variants import VARIANTS

OPTIONS = ("--command", replica_command("counting"), "--max-concurrency", "2")


def metric(lb: LoadBalancer, name: str) -> float:
    text = lb.call("GET", "/lb/metrics").body.decode()
    return float(next(line.split()[1] for line in text.splitlines() if line.startswith(f"{name} ")))


@pytest.mark.parametrize("variant", VARIANTS)
def test_queues_requests_beyond_limit(variant: str, held: Path) -> None:
    with (
        LoadBalancer(*OPTIONS, "--queue-timeout", "60", *VARIANTS[variant], replicas=2) as lb,
        ThreadPoolExecutor(24) as clients,
    ):
        if variant == "workers":
            lb.wait_for(LogCode.WORKERS_READY)
        futures = [clients.submit(lb.call, "GET", f"/hold?while={held}") for _ in range(24)]
        eventually(lambda: metric(lb, "lb_requests_in_flight") == 24, "all are there")
        # One proxy process may have so few requests that it needs not all its slots.
        if variant != "workers":
            eventually(lambda: metric(lb, "lb_requests_waiting") == 20, "all but four wait")
        held.unlink()
        replies = [future.result() for future in futures]
        assert Counter(reply.status for reply in replies) == {200: 24}
        assert {reply.body for reply in replies} <= {b"1", b"2"}
        if variant != "workers":
            assert metric(lb, "lb_request_wait_seconds_count") == 20


@pytest.mark.parametrize("variant", ["fast", "asgi"])
def test_queued_request_times_out(variant: str, held: Path) -> None:
    with (
        LoadBalancer(*OPTIONS, "--queue-timeout", "0.5", *VARIANTS[variant], replicas=2) as lb,
        ThreadPoolExecutor(4) as clients,
    ):
        busy = [clients.submit(lb.call, "GET", f"/hold?while={held}") for _ in range(4)]
        eventually(lambda: metric(lb, "lb_requests_in_flight") == 4, "all slots are taken")
        started_at = time.monotonic()
        late = lb.call("GET", "/late")
        assert time.monotonic() - started_at >= 0.49, (
            "the event loop's clock has a resolution of milliseconds"
        )
        held.unlink()
        assert (late.status, late.error_code) == (503, ErrorCode.NO_HEALTHY_REPLICA)
        assert " 2 " in late.json["message"], "it names the limit"
        assert {future.result().status for future in busy} == {200}
