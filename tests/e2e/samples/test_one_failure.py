"""Behind the load balancer, `likes` and `ratings` hide the failure of any one replica."""

from contextlib import contextmanager

import pytest

from analysis.clients.session import InteractiveSession
from tests.support.harness import LoadBalancer, eventually
from tests.support.server.processes import run_replicas, set_status


@pytest.fixture(scope="module")
def likes():
    """Hashing without ejection lets a test find the replica that gets a request first."""
    routing = ("--policy", "consistent-hash", "--hash-on", "path", "--load-factor", "0", "--eject-after", "0")
    with LoadBalancer("--config", "server/likes/fleet.toml", *routing, env={"WAIT": "3"}) as lb:
        yield lb


def list_reports(send):
    return send("GET", "/replication").json["message"]["replicas"]


def have_converged(send):
    reports = list_reports(send)
    return all(row["status"] == "active" and not row["lacks"] and not row["pending"] for row in reports)


@contextmanager
def cut_off(lb, *names):
    for name in names:
        lb.call("PUT", f"/replicas/{name}", {"status": "cut off"})
    eventually(
        lambda: sum(row["status"] == "cut off" for row in list_reports(lb.call)) == len(names),
        "they are cut off",
    )

    try:
        yield
    finally:
        for name in names:
            lb.call("PUT", f"/replicas/{name}", {"status": "active"})
        eventually(lambda: have_converged(lb.call), "the replicas agree")


def find_owner(lb, path):
    return lb.call("GET", path).headers["X-Served-By"]


def count_likes(lb, topic):
    return lb.call("GET", f"/likes/{topic}").json["message"]["likes"]


def test_second_replica_serves_and_the_like_counts_once(likes):
    session = InteractiveSession(f"http://127.0.0.1:{likes.port}", "likes")
    owner = find_owner(likes, "/likes/tea")

    with cut_off(likes, owner):
        for method in ("POST", "GET"):
            assert session.request(method, "likes", "tea") == {"topic": "tea", "likes": 1}

    assert count_likes(likes, "tea") == 1


@pytest.mark.parametrize(("method", "count"), [("POST", 3), ("DELETE", 1)])
def test_change_of_likes_without_a_key_is_not_repeated(likes, method, count):
    path = f"/likes/{method}"
    for _ in range(2):
        assert likes.call("POST", path).status == 201

    with cut_off(likes, find_owner(likes, path)):
        refused = likes.call(method, path)
        assert (refused.status, refused.headers["X-Error-Code"]) == (503, "under_replicated")

    assert count_likes(likes, method) == count


def test_two_failures_get_a_refusal(likes):
    with cut_off(likes, "Server-1", "Server-2"):
        refused = likes.call("POST", "/likes/two", headers={"Idempotency-Key": "two"})
        assert (refused.status, refused.headers["X-Error-Code"]) == (503, "under_replicated")

    assert count_likes(likes, "two") == 1


def test_later_rating_beats_those_that_stayed_pending():
    path = "/ratings/ann/Up"

    with run_replicas("ratings", 3, WAIT="0.1") as (a, b, c):
        set_status(a, c.name, "cut off")
        for rating in (1, 2, 3):
            assert c.send("PUT", path, {"rating": rating}).status == 503

        # With so short a wait, a busy machine may refuse this update too. It takes effect either way.
        a.send("PUT", path, {"rating": 5})
        set_status(a, c.name, "active")
        eventually(lambda: have_converged(a.send), "the replicas agree")

        assert [replica.send("GET", path).json["message"]["rating"] for replica in (a, b, c)] == [5] * 3
