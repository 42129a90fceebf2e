"""Released members that the load balancer no longer uses still have their effect."""

from loadbalancer.routing.upstream import Upstream
from loadbalancer.routing.work import Stall


def test_timeout_above_zero_still_means_probation():
    upstream = Upstream("S1", 1, "127.0.0.1", 1)
    assert not upstream.is_on_probation

    upstream.work.stall = Stall(0, 0, 0, set(), 0, 1.0)
    assert upstream.is_on_probation

    upstream.work.stall.set_timeout(0)
    assert not upstream.is_on_probation

    upstream.work.stall.timeout = 2
    assert upstream.is_on_probation


def test_old_names_read_and_write_the_new_members():
    upstream = Upstream("S1", 1, "127.0.0.1", 1)
    calls = []
    upstream.on_overdue.add(lambda: calls.append("expired"))
    upstream.work.abandoned += 2
    upstream.acquire()
    upstream.expire()

    assert (upstream.busy, upstream.overdue, upstream.work.orphaned, calls) == (True, True, 2, ["expired"])
