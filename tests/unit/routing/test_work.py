"""What the requests that a replica holds say about it."""

from dataclasses import dataclass

import pytest

from loadbalancer.routing.background import review_requests
from loadbalancer.routing.upstream import Upstream
from loadbalancer.routing.work import Stall


@dataclass(eq=False)
class Request:
    is_work: bool = True
    is_waiting_page: bool = False
    is_hedged: bool = False

    def hedge(self):
        self.is_hedged = True


@pytest.fixture
def upstream():
    return Upstream("S1", 1, "127.0.0.1", 1)


@pytest.mark.parametrize(
    ("is_on_probation", "is_work", "seconds", "is_hedged"),
    [(True, True, 2, True), (False, True, 2, False), (True, False, 2, False), (True, True, 1, False)],
)
def test_only_overdue_work_on_probation_is_hedged(upstream, is_on_probation, is_work, seconds, is_hedged):
    work, request = upstream.work, Request(is_work)
    work.stall = Stall(timeout=2, is_on_probation=True) if is_on_probation else Stall()
    work.held[request] = 100

    work.hedge_overdue(100 + seconds)

    assert request.is_hedged is is_hedged


def test_request_that_another_hedge_has_ended_is_not_hedged(upstream):
    work, first, second = upstream.work, Request(), Request()
    work.stall.is_on_probation = True
    work.held.update({first: 100, second: 100})
    first.hedge = work.held.clear

    work.hedge_overdue(200)

    assert not second.is_hedged


def test_only_overtaken_requests_move_to_the_background(upstream):
    work, old, recent = upstream.work, Request(), Request()
    work.held.update({old: 10, recent: 100})
    work.record_served(100, 0)

    review_requests(upstream, 100)

    assert [*work.background] == [old]


def test_slow_old_page_does_not_hide_a_newer_one(upstream):
    work, poll = upstream.work, Request(is_waiting_page=True)
    work.held[poll] = 10
    work.record_served(100, 0)
    work.record_served(5, 95)

    review_requests(upstream, 100)

    assert poll in work.background
