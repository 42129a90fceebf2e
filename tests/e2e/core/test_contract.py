"""The contract of `/rep`, `/add` and `/rm`, with real replicas. A rejected request changes nothing."""

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.harness import HttpResponse, LoadBalancer, replica_command

pytestmark = [pytest.mark.smoke, pytest.mark.conformance]

JSON = {"Content-Type": "application/json"}

TOO_MANY_FOR_ADD = "<Error> Length of hostname list is more than newly added instances"
TOO_MANY_FOR_RM = "<Error> Length of hostname list is more than removable instances"


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer("--max-replicas", "20", "--heartbeat-interval", "0.2") as running:
        yield running


@pytest.fixture(autouse=True)
def three(lb: LoadBalancer) -> Iterator[None]:
    """Restore the first three replicas after each test."""
    yield
    extra = [name for name in lb.members() if not re.fullmatch(r"Server-[123]", name)]
    if extra:
        assert change_replicas(lb, "DELETE", {"n": len(extra), "hostnames": extra}).status == 200
    missing = [name for name in ("Server-1", "Server-2", "Server-3") if name not in lb.members()]
    if missing:
        assert change_replicas(lb, "POST", {"n": len(missing), "hostnames": missing}).status == 200


def change_replicas(lb: LoadBalancer, method: str, body: Any) -> HttpResponse:
    return lb.call(method, "/add" if method == "POST" else "/rm", body, JSON)


def test_rep_lists_the_first_replicas_by_name(lb: LoadBalancer) -> None:
    reply = lb.call("GET", "/rep")
    assert reply.status == 200
    assert reply.json == {
        "message": {"N": 3, "replicas": ["Server-1", "Server-2", "Server-3"]},
        "status": "successful",
    }


def test_every_replica_serves_home(lb: LoadBalancer) -> None:
    answers = {lb.call("GET", "/home").body for _ in range(40)}
    assert {json.loads(answer)["message"] for answer in answers} == {
        f"Hello from Server: Server-{number}" for number in (1, 2, 3)
    }


def test_unknown_path_gets_replica_response(lb: LoadBalancer) -> None:
    reply = lb.call("GET", "/other")
    assert reply.status == 400
    assert reply.json == {
        "message": "<Error> '/other' endpoint does not exist in server replicas",
        "status": "failure",
    }


def test_added_replicas_are_named_and_in_rotation(lb: LoadBalancer) -> None:
    reply = change_replicas(lb, "POST", {"n": 3, "hostnames": ["S5", "S4"]})
    assert reply.status == 200
    assert reply.json["status"] == "successful"
    names = reply.json["message"]["replicas"]
    assert reply.json["message"]["N"] == len(names) == 6
    assert names[:5] == ["Server-1", "Server-2", "Server-3", "S5", "S4"]
    assert all(re.fullmatch(r"Server-\d{3}-\d{3}", name) for name in names[5:])
    assert {name for name, row in lb.state().items() if row["state"] == "up"} == set(names)


def test_rm_removes_the_named_replicas_and_random_others(lb: LoadBalancer) -> None:
    change_replicas(lb, "POST", {"n": 2, "hostnames": ["S1", "S2"]})
    reply = change_replicas(lb, "DELETE", {"n": 2, "hostnames": ["S2"]})
    assert reply.status == 200
    left = reply.json["message"]["replicas"]
    assert reply.json["message"]["N"] == len(left) == 3
    assert "S2" not in left
    assert set(lb.state()) == set(left), "the removed replicas are gone, and no longer draining"


def test_hostname_may_contain_underscores(lb: LoadBalancer) -> None:
    reply = change_replicas(lb, "POST", {"n": 1, "hostnames": ["server_1"]})
    assert reply.status == 200
    assert lb.state()["server_1"]["state"] == "up"


@pytest.mark.parametrize(("method", "path", "allowed"), [("POST", "/rm", "DELETE"), ("PUT", "/add", "POST")])
def test_wrong_method_names_the_right_one(lb: LoadBalancer, method: str, path: str, allowed: str) -> None:
    reply = lb.call(method, path, {"n": 1}, JSON)
    assert (reply.status, reply.error_code) == (405, ErrorCode.METHOD_NOT_ALLOWED)
    assert allowed in reply.json["message"]


def test_removed_replica_number_is_reused(lb: LoadBalancer) -> None:
    change_replicas(lb, "DELETE", {"n": 1, "hostnames": ["Server-2"]})
    change_replicas(lb, "POST", {"n": 1, "hostnames": ["Newcomer"]})
    assert lb.state()["Newcomer"]["number"] == 2
    assert lb.members() == ["Server-1", "Newcomer", "Server-3"]


def test_add_and_rm_accept_get(lb: LoadBalancer) -> None:
    assert lb.call("GET", "/add", {"n": 1, "hostnames": ["g1"]}).json["message"]["N"] == 4
    assert lb.call("GET", "/add?n=2&hostnames=g2,g3").json["message"]["N"] == 6
    reply = lb.call("GET", "/rm?n=3&hostnames=g1,g2,g3")
    assert reply.json["message"] == {"N": 3, "replicas": ["Server-1", "Server-2", "Server-3"]}


REJECTED_CHANGES: list[tuple[str, bytes, ErrorCode, list[str]]] = [
    ("POST", b'{"n": 1, "hostnames": ["a", "b"]}', ErrorCode.TOO_MANY_HOSTNAMES, [TOO_MANY_FOR_ADD]),
    (
        "DELETE",
        b'{"n": 1, "hostnames": ["Server-1", "Server-2"]}',
        ErrorCode.TOO_MANY_HOSTNAMES,
        [TOO_MANY_FOR_RM],
    ),
    ("POST", b"n=1", ErrorCode.INVALID_JSON, []),
    ("DELETE", b"", ErrorCode.MISSING_PARAMETER, ["n"]),
    ("POST", b'{"n": 2, "hostnames": ["new", "server-2"]}', ErrorCode.HOSTNAME_IN_USE, ["server-2"]),
    ("POST", b'{"n": 18}', ErrorCode.CAPACITY_EXCEEDED, ["18", "3", "20"]),
    ("DELETE", b'{"n": 1, "hostnames": ["stranger"]}', ErrorCode.UNKNOWN_REPLICA, ["stranger"]),
    ("DELETE", b'{"n": 4, "hostnames": ["Server-1"]}', ErrorCode.NOT_ENOUGH_REPLICAS, ["4", "3"]),
]
"""One rejection of each kind. The unit tests of the admin API cover the validation of the body."""


@pytest.mark.parametrize(("method", "body", "code", "values"), REJECTED_CHANGES)
def test_rejected_change_has_no_effect(
    lb: LoadBalancer, method: str, body: bytes, code: ErrorCode, values: list[str]
) -> None:
    before = [(row["hostname"], row["id"], row["state"]) for row in lb.state().values()]
    reply = change_replicas(lb, method, body)
    assert (reply.status, reply.error_code, reply.json["status"]) == (400, code, "failure")
    message = reply.json["message"]
    assert message.startswith("<Error> ")
    if code is ErrorCode.TOO_MANY_HOSTNAMES:  # The contract fixes these messages byte for byte.
        assert [message] == values
    else:
        assert set(values) <= set(re.findall(r"[\w-]+", message))
    assert [(row["hostname"], row["id"], row["state"]) for row in lb.state().values()] == before


@pytest.mark.parametrize("query", ["n=x", "n=1&n=2", "n=" + "9" * 5000, "n=1&hostnames=%ff"])
def test_invalid_query_has_no_effect(lb: LoadBalancer, query: str) -> None:
    reply = lb.call("GET", f"/add?{query}")
    assert reply.status == 400
    assert reply.json["message"].startswith("<Error> ")
    assert lb.members() == ["Server-1", "Server-2", "Server-3"]


def test_rejects_oversized_body(lb: LoadBalancer) -> None:
    reply = change_replicas(lb, "POST", b'{"n": 1, "hostnames": [' + b'"a", ' * 20_000 + b'"b"]}')
    assert (reply.status, reply.json["status"]) == (413, "failure")


@pytest.mark.parametrize("path", ["/add", "/rm", "/lb/rm"])
def test_head_changes_nothing(lb: LoadBalancer, path: str) -> None:
    before = lb.members()
    assert lb.call("HEAD", f"{path}?n=1").status == 405
    assert lb.members() == before


@pytest.mark.parametrize(("method", "path", "allowed"), [("PUT", "/add", "POST"), ("POST", "/rep", "GET")])
def test_405_lists_allowed_methods(lb: LoadBalancer, method: str, path: str, allowed: str) -> None:
    reply = lb.call(method, path, {"n": 1})
    assert (reply.status, reply.json["status"]) == (405, "failure")
    assert allowed in reply.headers["Allow"]


def test_an_unknown_path_under_lb_is_a_404(lb: LoadBalancer) -> None:
    reply = lb.call("GET", "/lb/nothing")
    assert (reply.status, reply.error_code, reply.json["status"]) == (404, ErrorCode.NOT_FOUND, "failure")
    assert reply.json["message"].startswith("<Error> ")
    assert "/lb/nothing" in reply.json["message"]


def test_failed_add_returns_500_and_cleans_up(lb: LoadBalancer) -> None:
    with LoadBalancer(
        "--command",
        'sh -c \'case "$HOSTNAME" in bad*) echo "no licence" >&2; exit 3;; '
        f"*) exec {replica_command('plain')};; esac'",
        replicas=1,
    ) as picky:
        picky.expect_error(code=LogCode.REQUEST_FAILED)
        reply = change_replicas(picky, "POST", {"n": 3, "hostnames": ["good1", "bad", "good2"]})
        assert reply.status == 500
        assert reply.json["status"] == "failure"
        assert reply.error_code is ErrorCode.REPLICA_START_FAILED
        assert {"bad", "3"} <= set(re.findall(r"\w+", reply.json["message"]))
        assert "no licence" in reply.json["message"]
        assert "exception" not in picky.wait_for(LogCode.REQUEST_FAILED)
        assert list(picky.state()) == picky.members() == ["Server-1"]


def test_add_outlasts_response_timeout(lane: str) -> None:
    slow = f"sh -c 'sleep 0.5; exec {replica_command('plain')}'"
    options = ("--command", slow, "--response-timeout", "0.2", "--lane", lane)
    with LoadBalancer(*options, replicas=0) as empty:
        reply = change_replicas(empty, "POST", {"n": 2, "hostnames": ["a", "b"]})
        assert (reply.status, reply.json["message"]) == (200, {"N": 2, "replicas": ["a", "b"]})
        assert change_replicas(empty, "DELETE", {"n": 2}).status == 200


def test_no_replicas_returns_503(lb: LoadBalancer) -> None:
    with LoadBalancer(replicas=0) as empty:
        reply = empty.call("GET", "/home")
        assert reply.status == 503
        assert reply.headers["Retry-After"] == "1"
        assert reply.json["status"] == "failure"
        assert empty.call("GET", "/lb/health").status == 503
        assert empty.call("GET", "/rep").json["message"] == {"N": 0, "replicas": []}
