"""The limit on open files, and how it is divided."""

import resource

import pytest

from loadbalancer.net import fd_limit
from loadbalancer.net.fd_limit import FdBudget

UNLIMITED = resource.RLIM_INFINITY


@pytest.mark.parametrize(
    ("soft", "hard", "kernel_maximum", "expected"),
    [
        (1024, 20_000, 1 << 20, 20_000),
        (256, UNLIMITED, 10_240, 10_240),
        (256, UNLIMITED, 61_440, 40_960),
        (256, UNLIMITED, 0, 256),
        (UNLIMITED, UNLIMITED, 1 << 20, UNLIMITED),
    ],
)
def test_raises_the_limit_as_far_as_the_kernel_allows(
    monkeypatch: pytest.MonkeyPatch, soft: int, hard: int, kernel_maximum: int, expected: int
) -> None:
    limits = [(soft, hard)]

    def set_as_macos(_resource: int, wanted: tuple[int, int]) -> None:
        if wanted[0] == UNLIMITED or wanted[0] > kernel_maximum:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(wanted)

    monkeypatch.setattr(fd_limit, "_original_limits", (soft, hard))
    monkeypatch.setattr(resource, "setrlimit", set_as_macos)
    fd_limit.raise_fd_limit()
    assert limits[-1] == (expected, hard)


def test_twenty_thousand_files_hold_ten_thousand_requests_that_never_finish() -> None:
    budget = FdBudget(20_000)
    assert budget.get_max_clients(replicas=3) >= 10_000
    next_fd = 50
    upstream_connections = 0
    for _ in range(10_000):
        assert next_fd < budget.traffic_limit
        next_fd += 1
        if budget.allows_upstream_connection(next_fd, upstream_connections):
            next_fd += 1
            upstream_connections += 1
    assert upstream_connections > 8000


@pytest.mark.parametrize("limit", [256, 1024, 20_000])
def test_idle_clients_leave_files_for_upstream_connections(limit: int) -> None:
    budget = FdBudget(limit)
    next_fd = fd_limit.BASELINE_FDS + budget.get_max_clients(replicas=0)
    assert all(budget.allows_upstream_connection(next_fd + count, count) for count in range(limit // 10))
