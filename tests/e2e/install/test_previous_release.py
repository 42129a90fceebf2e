"""The documented HTTP calls of earlier releases keep working."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer

CALLS: tuple[tuple[str, str, Any, int, set[str]], ...] = (
    ("GET", "/rep", None, 200, {"N", "replicas"}),
    ("POST", "/add", {"N": 1, "replicas": ["one"]}, 200, {"N", "replicas"}),
    ("DELETE", "/rm", {"n": 1, "hostnames": ["one"]}, 200, {"N", "replicas"}),
    ("GET", "/add?n=1&hostnames=two", None, 200, {"N", "replicas"}),
    ("GET", "/rm?n=1&hostnames=two", None, 200, {"N", "replicas"}),
    ("GET", "/lb/replicas", None, 200, {"desired", "replicas"}),
    ("GET", "/lb/scaling", None, 200, {"concurrency", "wanted", "had", "reason"}),
    ("GET", "/lb/deploy", None, 200, {"id", "state", "from", "to", "replaced", "total", "reason", "since"}),
    ("GET", "/lb/versions", None, 200, {"versions"}),
    ("GET", "/lb/services", None, 200, {"services"}),
    ("POST", "/lb/pause", {"seconds": 1}, 200, set()),
    ("POST", "/lb/resume", None, 200, set()),
    ("GET", "/lb/health", None, 200, set()),
)
"""Method, path, body, status, and fields of the message. Rows may be added, and none may be changed."""

REPLICA_FIELDS = {
    "hostname",
    "number",
    "state",
    "address",
    "id",
    "in_flight",
    "missed",
    "restarts",
    "since",
    "reason",
}


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer("--drain-timeout", "1", replicas=2) as lb:
        yield lb


def test_endpoints_keep_their_fields(lb: LoadBalancer) -> None:
    for method, path, body, status, fields in CALLS:
        reply = lb.call(method, path, body)
        assert (reply.status, reply.json["status"]) == (status, "successful"), path
        assert fields <= set(reply.json["message"] if fields else ()), path
    assert set(lb.call("GET", "/lb/replicas").json["message"]["replicas"][0]) >= REPLICA_FIELDS


STATE_OF_1_0 = """{"members":
[{"hostname":"Server-1","number":1,"version":2},{"hostname":"S5","number":3,"version":2}],
"versions":
[{"spec":{"env":[["A","1"]]}},{"number":2,"spec":{"env":[["A","2"],["B","x"]]}}],"good":[1,2],
"since":{"1":"2026-12-20T17:45:45.364764Z","2":"2026-12-20T17:45:58.017980Z"},"told":{"env":[["A","1"]]},
"asked":2,"deployment":{"id":1,"stage":"done","since":"2026-12-20T17:45:58.018001Z","reason":null,"old":1,
"new":2,"batch":1,"canary":10,"bake":0.0}}"""
"""What 1.0.0 kept of a fleet of processes. Every later release opens it."""


def test_resumes_and_rolls_back_state_of_1_0(tmp_path: Path) -> None:
    options = ("--backend", "process", "--env", "A=1")
    lb = LoadBalancer(*options, replicas=2, env={"XDG_STATE_HOME": str(tmp_path)})
    file = tmp_path / "loadbalancer" / f"default-127.0.0.1-{lb.port}.json"
    file.parent.mkdir()
    file.write_text(STATE_OF_1_0)
    with lb:
        assert {name: replica["version"] for name, replica in lb.state().items()} == {"Server-1": 2, "S5": 2}
        assert lb.call("DELETE", "/lb/deploy").status == 202
        lb.wait_for(LogCode.DEPLOYMENT_ROLLED_BACK)
        assert {name: replica["version"] for name, replica in lb.state().items()} == {"Server-1": 1, "S5": 1}
