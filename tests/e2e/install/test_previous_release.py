"""The CLI of earlier releases and their documented HTTP calls keep working."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import url_of
from tests.support.harness import LoadBalancer
from tests.support.releases import (
    BEFORE_1_0,
    FIRST_RELEASE,
    WITH_BACKUPS,
    WITH_HOT_RESTART,
    WITH_SERVICES,
    Installation,
    extract_release,
    list_releases_since,
    sample_releases,
)
from tests.support.shop_project import assert_shop_serves, write_shop

CHANGES = (
    ("rep", "Server-1\nServer-2\n"),
    ("add 1 S5", "Server-1\nServer-2\nS5\n"),
    ("rm 1 S5", "Server-1\nServer-2\n"),
    ("get /lb/health", '{"message": "serving", "status": "successful"}'),
)
DEPLOYMENTS = (
    ("status --once", "Server-1"),
    ("deploy --env MARK=1 --bake 0", "done, 2 of 2 replicas have version"),
    ("rollback", "rolled-back, 0 of 2 replicas have version"),
    ("pause --seconds 9", ""),
    ("resume", ""),
    ("logs --tail 1", ""),
)
OUTPUT_SINCE_1_2 = {
    "deploy --env MARK=1 --bake 0": "replaced 2 of 2 replicas",
    "rollback": "is back at version",
}
"""The client words these results itself, and does so differently since 1.2.0."""

SINCE_1_0 = (("versions", "current"), ("services", "default"), ("get /lb/scaling", '"state": "off"'))
SINCE_1_1 = (
    ("run echo marker", "marker"),
    ("jobs list", "succeeded"),
    ("scale 2", ""),
    ("restart Server-1", "Server-1"),
)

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


OUTPUT_SEPARATOR = "\f"
"""What both streams have after the output of each command."""

RUN_COMMANDS = f"""
import json, runpy, sys

for line in json.loads(sys.argv[1]):
    sys.argv = ["loadbalancer", *line]
    try:
        runpy.run_module("loadbalancer", run_name="__main__", alter_sys=True)
    except SystemExit as ended:
        if ended.code:
            raise
    for stream in (sys.stdout, sys.stderr):
        print(end={OUTPUT_SEPARATOR!r}, file=stream, flush=True)
"""
"""Runs commands without the imports of a process for each."""


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer("--drain-timeout", "1", replicas=2) as lb:
        yield lb


@pytest.mark.parametrize(
    ("commit", "script"),
    [
        (FIRST_RELEASE, CHANGES),
        pytest.param(BEFORE_1_0, CHANGES + DEPLOYMENTS, marks=pytest.mark.long),
        *sample_releases(WITH_SERVICES, CHANGES + DEPLOYMENTS + SINCE_1_0),
        *sample_releases(WITH_HOT_RESTART, SINCE_1_1),
    ],
)
def test_cli_of_earlier_release_works(
    lb: LoadBalancer, tmp_path: Path, commit: str, script: tuple[tuple[str, str], ...]
) -> None:
    folder = extract_release(commit, tmp_path)
    lines = [[*command.split(), "--url", url_of(lb)] for command, _ in script]
    # `run` passes a trailing option on to the job, so it needs the variable.
    env = {**os.environ, "LB_URL": url_of(lb)}
    argv = [sys.executable, "-c", RUN_COMMANDS, json.dumps(lines)]
    result = subprocess.run(argv, cwd=folder, env=env, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    outputs = zip(result.stdout.split(OUTPUT_SEPARATOR), result.stderr.split(OUTPUT_SEPARATOR), strict=True)
    reworded = OUTPUT_SINCE_1_2 if commit in list_releases_since(WITH_BACKUPS) else {}
    for (command, expected), output in zip(script, outputs, strict=False):
        assert reworded.get(command, expected) in "".join(output), command


@pytest.mark.parametrize("commit", sample_releases(WITH_HOT_RESTART))
def test_cli_of_earlier_release_manages_a_project(tmp_path: Path, commit: str) -> None:
    client = Installation(commit, tmp_path / "release")
    shop = write_shop(tmp_path / "shop", 1)
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        options = ("--config", str(shop / "lb.toml"), "--url", url_of(lb))
        client.run("up", *options)
        write_shop(shop, 2)
        assert "KEY" in client.run("up", "--dry-run", *options)
        assert_shop_serves(lb, 1)
        client.run("up", *options)
        assert_shop_serves(lb, 2)
        client.run("down", *options)
        assert lb.call("GET", "/lb/services/shop/versions").status == 404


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
