"""Likes and ratings as real processes: the HTTP interface, and consistency under faults."""

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import quote

import pytest

from analysis import scenarios
from analysis.scenarios import ScenarioOptions
from server.replicated.settings import load_settings
from server.replicated.signed_labels import LabelSigner
from server.services import ServiceConfigError
from tests.support.harness import WAIT_TIMEOUT, eventually, free_port, request
from tests.support.messages import find_numbers
from tests.support.server.processes import TOKEN, ReplicaProcess, run_replicas, set_status


@pytest.fixture(autouse=True)
def own_member_files(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


@pytest.fixture(scope="module")
def pair() -> Iterator[list[ReplicaProcess]]:
    """Run two replicas. A request that waited for the updates of a label would take 60 s."""
    with run_replicas("likes", 2, WAIT="60") as running:
        yield running


@pytest.fixture
def unused_pair() -> Iterator[list[ReplicaProcess]]:
    """Run two replicas that have no likes from other tests."""
    with run_replicas("likes", 2, WAIT="60") as running:
        yield running


@pytest.mark.smoke
@pytest.mark.wording
def test_likes_over_http(unused_pair: list[ReplicaProcess]) -> None:
    a, b = unused_pair
    assert a.send("GET", "/").json["message"].startswith("Hello. This is ")
    assert "<title>Likes</title>" in a.send("GET", "/page").body.decode()
    first = a.send("POST", "/likes/cats", Idempotency_Key="k1")
    assert (first.status, first.json["message"]) == (201, {"topic": "cats", "likes": 1})
    label = first.headers["X-Causal-Label"]
    assert label in first.headers["Set-Cookie"]
    again = b.send("POST", "/likes/cats", Idempotency_Key="k1", Cookie=f"likes-label={label}")
    assert (again.status, again.json["message"]["likes"]) == (201, 1)
    assert b.send("DELETE", "/likes/cats", Idempotency_Key="k1").status == 422
    assert b.send("GET", "/likes/cats", X_Causal_Label=label).json["message"]["likes"] == 1
    assert b.send("DELETE", "/likes/cats").json["message"]["likes"] == 0
    refused = b.send("DELETE", "/likes/cats")
    assert (refused.status, refused.json["status"]) == (409, "failure")
    assert a.send("GET", "/likes").json["message"]["topics"] in ([], [{"topic": "cats", "likes": 1}])
    for topic in ("birds", "dogs", "dogs"):
        assert a.send("POST", f"/likes/{topic}").status == 201
    sent_again = {"X_Request_Id": "one", "X_Forwarded_For": "192.0.2.1"}
    for topic, likes in (("birds", 0), ("dogs", 1), ("birds", 0), ("dogs", 1)):
        unliked = a.send("DELETE", f"/likes/{topic}", **sent_again)
        assert (unliked.status, unliked.json["message"]["likes"]) == (200, likes)
    assert a.send("DELETE", "/likes/dogs", X_LB_Request_Id="two", **sent_again).json["message"]["likes"] == 0
    for path, headers, status in (
        ("/likes/" + "x" * 201, {}, 400),
        ("/likes/%ff", {}, 400),
        ("/likes/%ff/stream", {}, 400),
        ("/likes/cats?x=%fe", {}, 400),
        ("/likes/%EF%BF%BD", {}, 200),
        ("/%ff", {}, 400),
        ("/likes/cats", {"X_Causal_Label": "nonsense"}, 400),
        ("/likes/cats", {"Cookie": "likes-label=nonsense"}, 200),
        ("/other", {}, 404),
    ):
        assert a.send("GET", path, **headers).status == status
    assert a.send("POST", "/likes/cats", Idempotency_Key="two words").status == 400


@pytest.mark.parametrize(
    "topic", ["AC/DC", "AC%2FDC", "a/stream", "/", "a//b/", '"Rock" n\' roll?#+', "100%", "é"]
)
def test_topic_is_one_path_segment(pair, topic):
    path = f"/likes/{quote(topic, safe='')}"
    for method in ("POST", "GET"):
        assert pair[0].send(method, path).json["message"] == {"topic": topic, "likes": 1}


def test_encoded_paths_do_not_open_the_cluster_api(pair):
    for path in ("/cluster%2Fstate", "/%63luster/state"):
        assert pair[0].send("GET", path).status == 401
    assert pair[0].send("GET", "/likes/AC/DC").status == 404


@pytest.mark.wording
def test_interactive_likes_client(pair: list[ReplicaProcess]) -> None:
    lines = [
        "like tea",
        "like tea 2",
        "unlike tea",
        "show tea",
        "most",
        "unlike nothing",
        "like",
        "x",
        "exit",
    ]
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "loadbalancer",
            "client",
            "likes",
            "--url",
            f"http://127.0.0.1:{pair[0].port}",
        ],
        input="\n".join(lines) + "\n",
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
    )
    assert (done.returncode, done.stderr) == (1, "")
    found = re.findall(r"tea: (\d)", done.stdout)
    assert found == ["1", "2", "3", "2", "2", "2"]
    for part in ("'nothing'", "nothing: 1", "'x'"):  # A bare `like` repeats the previous topic.
        assert part in done.stdout


@pytest.mark.smoke
def test_ratings_over_http(tmp_path: Path) -> None:
    file = tmp_path / "ratings.csv"
    file.write_text("userId,movieId,rating,timestamp\n1,31,2.5,1260759144\n2,31,4.0,1260759179\n")
    with run_replicas("ratings", 2, RATINGS_FILE=str(file), WAIT="60") as (a, b):
        assert a.send("GET", "/movies/31").json["message"] == {"movie": "31", "average": 3.25, "count": 2}
        assert a.send("POST", "/ratings/1/31", {"rating": 3}).status == 409
        made = a.send("POST", "/ratings/3/31", {"rating": 4.5})
        assert (made.status, made.json["message"]) == (201, {"user": "3", "movie": "31", "rating": 4.5})
        label = made.headers["X-Causal-Label"]
        assert b.send("GET", "/ratings/3", X_Causal_Label=label).json["message"] == {
            "ratings": [{"movie": "31", "rating": 4.5}]
        }
        assert b.send("PUT", "/ratings/3/31", {"rating": 1.0}, X_Causal_Label=label).status == 200
        assert b.send("PUT", "/ratings/3/32", {"rating": 1.0}).status == 201
        assert b.send("DELETE", "/ratings/3/31").json["message"]["rating"] == 1.0
        missing = b.send("GET", "/ratings/3/31")
        assert missing.status == 404
        assert missing.headers["X-Causal-Label"]
        assert b.send("DELETE", "/ratings/3/31").status == 404
        assert b.send("GET", "/movies/none").json["message"] == {"movie": "none", "average": None, "count": 0}
        for path in ("/ratings/%ff/31", "/ratings/1/%fe", "/ratings/%ff", "/movies/%c3"):
            refused = a.send("GET", path)
            assert refused.status == 400
            assert "UTF-8" in refused.json["message"]
        assert a.send("PUT", "/ratings/1/%ff", {"rating": 4.0}).status == 400
        for wrong in (0.0, 0.7, 5.5, "4", True, None):
            assert a.send("PUT", "/ratings/1/31", {"rating": wrong}).status == 400
        for unreadable in (b"{", b"[" * 30_000, b'{"a":' * 10_000, b'{"rating": 4.5, "x": "\xff\xfe"}'):
            assert a.send("PUT", "/ratings/1/31", unreadable).status == 400


def test_invalid_label_is_rejected_or_reset(pair: list[ReplicaProcess]) -> None:
    a, b = pair
    label = a.send("POST", "/likes/fish").headers["X-Causal-Label"]
    raised = re.sub(r":\d+@", ":999999999@", label)
    assert raised != label
    foreign = LabelSigner("another fleet").sign({"Server-1~000000000000": 5})
    for method, path in (("GET", "/likes/fish"), ("POST", "/likes/x")):
        for replica in pair:
            for wrong in (raised, foreign, "nonsense", f"{label}, {raised}", "x" * 5000):
                refused = replica.send(method, path, X_Causal_Label=wrong)
                assert refused.status == 400
                assert "X-Causal-Label" in refused.json["message"]
                reset = replica.send(method, path, Cookie=f"likes-label={wrong}")
                assert reset.status in (200, 201)
                kept = reset.headers["Set-Cookie"].partition(";")[0]
                assert wrong not in kept
                assert replica.send("GET", path, Cookie=kept).status == 200
    # Multiple labels from one client are merged, both in headers and in cookies.
    other = b.send("GET", "/likes/fish", X_Causal_Label=f"{label}, {label}").headers["X-Causal-Label"]
    both = b.send("GET", "/likes/fish", X_Causal_Label=label, Cookie=f"likes-label=x; likes-label={other}")
    assert both.status == 200


def test_cluster_api_requires_token_and_valid_lists() -> None:
    with run_replicas("likes", 1) as (a,):
        for method, path in (
            ("GET", "/cluster/state"),
            ("PUT", "/cluster/members"),
            ("POST", "/cluster/messages"),
        ):
            assert a.send(method, path).status == 401
            assert a.send(method, path, Authorization="Bearer wrong").status == 401
        for body in (
            b"",
            b"[]",
            {"version": 2},
            {"version": 2, "you": "Server-1", "members": [{"hostname": 1}]},
        ):
            assert request(a.port, "PUT", "/cluster/members", body, TOKEN).status == 400
        twice = {"version": 2, "you": "Server-1", "members": [a.member, a.member]}
        assert request(a.port, "PUT", "/cluster/members", twice, TOKEN).status == 400
        assert request(a.port, "PUT", "/cluster/members", b"[" * 30_000, TOKEN).status == 400
        for junk in (b"junk", b"\x91" * 30_000):
            assert request(a.port, "POST", "/cluster/messages", junk, TOKEN).status == 400
        # A list with an older version is ignored.
        old = {"version": 0, "you": "Server-1", "members": []}
        assert request(a.port, "PUT", "/cluster/members", old, TOKEN).status == 200
        assert a.heartbeat() == 200
        gone = {"version": 3, "you": "Server-1", "members": []}
        assert request(a.port, "PUT", "/cluster/members", gone, TOKEN).status == 200
        assert a.heartbeat() == 503
        assert a.send("POST", "/likes/x").status == 503


def test_update_without_quorum_is_503_and_hidden() -> None:
    with run_replicas("likes", 2, WAIT="0.3") as (a, b):
        b.process.kill()
        b.process.wait()
        answer = a.send("POST", "/likes/x", Idempotency_Key="k")
        assert (answer.status, answer.headers["Retry-After"]) == (503, "1")
        assert 2 in find_numbers(answer.json["message"])
        assert a.send("GET", "/likes/x").json["message"]["likes"] == 0


def test_replica_without_token_runs_standalone() -> None:
    alone = ReplicaProcess("likes", "alone", FLEET_TOKEN="")
    try:
        eventually(alone.has_status(200), "the replica is ready")
        assert alone.send("POST", "/likes/x").status == 201
        assert alone.send("PUT", "/cluster/members", {}, Authorization="Bearer ").status == 401
    finally:
        alone.process.kill()
        alone.process.communicate()


def test_manually_started_replicas_join() -> None:
    first = ReplicaProcess("likes", "first", FLEET_TOKEN="", WAIT="60")
    started = [first]
    try:
        eventually(first.has_status(200), "the first replica is ready")
        assert first.send("POST", "/likes/early").json["message"]["likes"] == 1
        for name in ("Server-2", "Server-3"):
            url = f"http://127.0.0.1:{first.port}"
            started.append(ReplicaProcess("likes", name, "--join", url, FLEET_TOKEN="", WAIT="60"))
            eventually(started[-1].has_status(200), f"{name} is ready")

        def shows(replica: ReplicaProcess, topic: str) -> bool:
            likes: int = replica.send("GET", f"/likes/{topic}").json["message"]["likes"]
            return likes == 1

        eventually(lambda: shows(started[2], "early"), "a newcomer has what was there")
        statuses = {"first": "active", "Server-2": "active", "Server-3": "active"}
        eventually(lambda: all(each.statuses() == statuses for each in started), "all know each other")
        started[1].process.kill()
        eventually(lambda: len(first.statuses()) == 2, "the list leaves out who has ended")
        assert started[2].send("POST", "/likes/late").status == 201
        eventually(lambda: shows(first, "late"), "the first has what comes later")
        for body, status in ((b"{}", 403), ({"port": 1}, 403)):
            assert first.send("POST", "/cluster/join", body).status == status, "a page of another site"
        json = {"Content_Type": "application/json"}
        assert first.send("POST", "/cluster/join", {"port": "x"}, **json).status == 400
        assert first.send("POST", "/cluster/join", {"port": 1}, Via="1.1 proxy", **json).status == 403
    finally:
        for replica in started:
            replica.process.kill()
            replica.process.communicate()


def start_standalone(stack, service, *arguments, **variables):
    replica = stack.enter_context(ReplicaProcess(service, "first", *arguments, WAIT="60", **variables))
    eventually(replica.has_status(200), "the replica is ready")
    return replica


def test_first_standalone_replica_rejoins_after_a_crash(tmp_path):
    with ExitStack() as stack:
        first = start_standalone(stack, "likes")
        second = start_standalone(stack, "likes", "--join", f"http://127.0.0.1:{first.port}")
        label = first.send("POST", "/likes/x").headers["X-Causal-Label"]
        (file,) = tmp_path.glob("*/likes-*.json")
        assert file.stat().st_mode & 0o077 == 0

        # The same command in another terminal fails, and leaves the members alone.
        with ReplicaProcess("likes", "duplicate", PORT=str(first.port)) as duplicate:
            assert duplicate.process.wait(WAIT_TIMEOUT) != 0
        assert set(second.statuses()) == {"first", "Server-2"}

        first.process.kill()
        first.process.wait()
        first = start_standalone(stack, "likes", PORT=str(first.port))
        assert first.send("GET", "/likes/x", X_Causal_Label=label).json["message"]["likes"] == 1
        label = first.send("POST", "/likes/x").headers["X-Causal-Label"]
        assert second.send("GET", "/likes/x", X_Causal_Label=label).json["message"]["likes"] == 2

        # With nobody left to rejoin, the replica starts empty and alone.
        second.stop()
        assert f":{first.port}/page" in first.stop()
        first = start_standalone(stack, "likes", PORT=str(first.port))
        assert first.send("POST", "/likes/x").json["message"]["likes"] == 1


def test_replica_warns_when_it_stops_with_the_last_copy():
    with run_replicas("likes", 3, WAIT="60") as (a, b, c):
        set_status(a, "Server-3", "cut off")
        for _ in range(7):
            assert a.send("POST", "/likes/x").status == 201

        a.process.kill()
        a.process.wait()
        assert 7 in find_numbers(b.stop().splitlines()[-1])
        assert len(c.stop().splitlines()) == 1, "it has printed only its address"


@pytest.mark.wording
def test_failed_join_exits_2(pair: list[ReplicaProcess]) -> None:
    for service, url, reason in (
        ("likes", f"http://127.0.0.1:{pair[0].port}", " 403"),
        ("likes", f"http://127.0.0.1:{free_port()}", "Connection refused"),
        ("bookings", "http://127.0.0.1:1", "ratings"),
    ):
        argv = [sys.executable, "-m", "server", service, "--join", url]
        ended = subprocess.run(argv, capture_output=True, text=True, timeout=WAIT_TIMEOUT)
        assert ended.returncode == 2
        assert ended.stderr.startswith("server: ")
        assert "--join" in ended.stderr
        assert reason in ended.stderr


def test_a_status_is_set_through_any_replica(pair: list[ReplicaProcess]) -> None:
    a, b = pair
    set_status(a, "Server-2", "overloaded")
    assert b.send("GET", "/heartbeat").headers["X-Load"] == "overloaded"
    set_status(a, "Server-2", "offline")
    heartbeat = b.send("GET", "/heartbeat")
    assert (heartbeat.status, heartbeat.headers["X-Load"]) == (200, "draining"), "a 503 would get it replaced"
    assert b.send("GET", "/likes/x").status == 503
    assert b.send("GET", "/likes/x", X_Forwarded_For="192.0.2.1").status == 200
    assert a.send("POST", "/likes/offline").status == 201, "it goes on to keep copies"
    refused = a.send("PUT", "/replicas/Server-1", {"status": "offline"})
    assert refused.status == 409
    assert "Server-1" in refused.json["message"]
    set_status(a, "Server-2", "active")
    eventually(lambda: a.statuses() == {"Server-1": "active", "Server-2": "active"}, "both are active")
    assert "X-Load" not in b.send("GET", "/heartbeat").headers
    assert a.send("PUT", "/replicas/Server-9", {"status": "active"}).status == 404
    impossible: tuple[object, ...] = ({"status": "away"}, {}, [], b"{")
    for wrong in impossible:
        assert a.send("PUT", "/replicas/Server-2", wrong).status == 400


def test_status_names_keep_their_underscores() -> None:
    replica = ReplicaProcess("likes", "server_1")
    try:
        eventually(replica.has_status(200), "the replica is ready")
        set_status(replica, "server_1", "overloaded")
    finally:
        replica.process.kill()
        replica.process.communicate()


def test_partitioned_replica_catches_up() -> None:
    with run_replicas("likes", 2, WAIT="0.3") as (a, b):
        set_status(a, "Server-2", "cut off")
        assert a.send("POST", "/likes/x", Idempotency_Key="k").status == 503, "there is one copy"
        assert b.send("GET", "/likes/x").json["message"]["likes"] == 0
        set_status(a, "Server-2", "active")
        eventually(lambda: b.send("GET", "/likes/x").json["message"]["likes"] == 1, "it has caught up")


@pytest.mark.wording
def test_rejects_invalid_environment() -> None:
    for variable, value in (("FAULTS", "x"), ("WAIT", "0"), ("KEYS_KEPT", "nan")):
        with pytest.raises(ServiceConfigError, match=variable):
            load_settings({variable: value})
    environment = {**os.environ, "RATINGS_FILE": "/nowhere", "PORT": "1"}
    ended = subprocess.run(
        [sys.executable, "-m", "server", "ratings"],
        env=environment,
        capture_output=True,
        timeout=WAIT_TIMEOUT,
    )
    assert ended.returncode == 2
    assert ended.stderr.decode().startswith("server: RATINGS_FILE: ")


@pytest.mark.long
@pytest.mark.parametrize("service", ["likes", "ratings"])
def test_consistency_holds_when_replica_is_killed(service: str) -> None:
    plan = ScenarioOptions(clients=6, seconds=5.0, pause=0.05, replicas=3, faults=("kill",), every=1.5)
    scenario = scenarios.load_scenario(service)
    result = asyncio.run(scenario.run(plan))
    assert scenario.guarantees_hold(result), scenario.format_result(result)
    assert result["acknowledged"] > 20
    assert result["faults"]
    assert result["seconds until quiet"] is not None
