"""Pauses a service, and counts the requests that wait."""

from collections.abc import Iterator
from contextlib import contextmanager

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer
from tests.support.sticky import OPTIONS
from tests.support.variants import VARIANTS


@contextmanager
def started(variant: str) -> Iterator[LoadBalancer]:
    with LoadBalancer(*OPTIONS, "--drain-timeout", "600", *VARIANTS[variant], replicas=1) as running:
        if variant == "workers":
            running.wait_for(LogCode.WORKERS_READY)
        yield running


@contextmanager
def paused(lb: LoadBalancer, seconds: float = 600) -> Iterator[None]:
    mark = lb.mark()
    assert lb.call("POST", "/lb/pause", {"seconds": seconds}).status == 200
    lb.wait_for(LogCode.REQUESTS_PAUSED, after=mark)
    try:
        yield
    finally:
        if lb.process.poll() is None:
            lb.call("POST", "/lb/resume")
        lb.wait_for(LogCode.REQUESTS_RESUMED, after=mark)


def metric(lb: LoadBalancer, name: str) -> float:
    text = lb.call("GET", "/lb/metrics").body.decode()
    return float(next(line.split()[1] for line in text.splitlines() if line.startswith(f"{name} ")))


def in_flight(lb: LoadBalancer) -> float:
    return metric(lb, "lb_requests_in_flight")
