"""The playground's routes, on a real load balancer with the real sample."""

import os
import re
import signal

import pytest

from analysis.harness.chromium import TOLERANT_HEARTBEATS
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, eventually, loadbalancer, replica_command, request
from tests.support.health_checks import TimeoutGate

PATH = "/lb/playground"
EXPERIMENT = f"{PATH}/experiment"
TOKEN = "a-token-for-the-playground"
ADMIN = {"Authorization": f"Bearer {TOKEN}"}
CHANGES = [
    ("POST", PATH, {"sending": True}),
    ("POST", f"{PATH}/faults", {"hostname": "Server-1", "fault": "crash"}),
    ("POST", EXPERIMENT, None),
    ("DELETE", EXPERIMENT, None),
    ("DELETE", PATH, None),
]


def make_sample(*options, replicas=2, idle_seconds=300):
    lb = LoadBalancer("--backend", "process", *TOLERANT_HEARTBEATS, *options, replicas=replicas)
    lb.change(
        "loadbalancer.platform.playground.session",
        IDLE_SECONDS=idle_seconds,
        EXPERIMENT_IDLE_SECONDS=idle_seconds,
    )
    lb.change("loadbalancer.platform.playground.experiment", REQUESTS=300)
    return lb


@pytest.fixture(scope="module")
def shared_sample():
    with make_sample("--admin-token", TOKEN, "--eject-after", "0") as running:
        yield running


@pytest.fixture
def lb(shared_sample):
    yield shared_sample
    call(shared_sample, "DELETE")


def call(lb, method, path=PATH, **body):
    response = lb.call(method, path, body or None, lb.admin_headers or ADMIN)
    assert response.status == 200, response.body
    return response.json["message"]


def inject(lb, hostname, fault):
    call(lb, "POST", f"{PATH}/faults", hostname=hostname, fault=fault)


def get_session(lb):
    return call(lb, "GET")["session"]


def get_run(lb):
    return call(lb, "GET")["experiments"][-1]


def list_avoidance(lb):
    return {name: lane["avoided"] for name, lane in call(lb, "GET")["lanes"].items() if lane["avoided"]}


def count_requests(lb):
    metrics = lb.call("GET", "/lb/metrics", headers=ADMIN).body.decode()
    counts = re.findall(r'^lb_requests_total{replica="(.+)",status="200"} (\S+)$', metrics, re.MULTILINE)
    return {hostname: float(count) for hostname, count in counts}


def count_replicas_of_alice(lb):
    return len({lb.call("GET", "/home", headers={"X-Request-Id": "alice"}).body for _ in range(8)})


@pytest.mark.smoke
def test_traffic_shows_what_the_clients_of_a_failing_replica_see(lb):
    inject(lb, "Server-1", "fail")
    call(lb, "POST", sending=True)
    eventually(lambda: get_session(lb)["completed"] >= 24, "each user has had responses")

    session = get_session(lb)
    outcomes = [(result["replica"], result["status"]) for result in session["results"]]
    assert set(outcomes) == {("Server-1", 500), ("Server-2", 200)}
    assert session["failed"] == outcomes.count(("Server-1", 500))

    later = call(lb, "GET", f"{PATH}?session={session['id']}&after=20")["session"]["results"]
    assert later[0]["number"] == 21
    assert call(lb, "GET", f"{PATH}?session={session['id']}&after=12345")["session"]["results"] == []


def test_banner_leaves_out_clicked_faults_but_not_real_ones(lb):
    def list_problems(path=f"{PATH}/status"):
        return call(lb, "GET", path)["problems"]

    inject(lb, "Server-1", "fail")
    assert call(lb, "GET")["outage"] is None

    inject(lb, "Server-2", "fail")
    call(lb, "POST", sending=True)
    eventually(lambda: call(lb, "GET", f"{PATH}/status")["level"] == "bad", "the outage shows")
    assert "all 2 replicas" in call(lb, "GET")["outage"]
    assert list_problems() == []
    assert list_problems("/lb/status")

    # The failures of the last minute outlast the fault.
    call(lb, "POST", sending=False)
    for hostname in lb.members():
        inject(lb, hostname, "none")
    assert list_problems() == []

    # Three crashes are a crash loop, which is a problem only if the last one was not clicked.
    for count in (1, 2, 3):
        mark = lb.mark()
        inject(lb, "Server-1", "crash")
        lb.wait_for(LogCode.REPLICA_UP, after=mark)
        assert list_problems() == [], count

    inject(lb, "Server-2", "fail")
    first, _ = call(lb, "GET", "/lb/replicas")["replicas"]
    os.kill(int(first["id"]), signal.SIGKILL)
    eventually(lambda: "Server-1 has crashed 4 times" in str(list_problems()), "the real crash shows")
    assert call(lb, "GET")["clicked"] == ["Server-2"]


def test_story_suggests_options_only_for_a_real_fault():
    def find_down_step(hostname):
        steps = call(lb, "GET")["steps"]
        return "".join(
            step["text"] for step in steps if (step["kind"], step["hostname"]) == ("down", hostname)
        )

    lb = make_sample("--heartbeat-timeout", "2", "--max-fail-count", "2", "--stop-timeout", "1")
    gate = TimeoutGate(lb)
    with lb:
        inject(lb, "Server-1", "freeze")
        gate.open("Server-1")
        eventually(lambda: find_down_step("Server-1"), "the frozen replica is down")
        assert "--" not in find_down_step("Server-1")
        assert call(lb, "GET", f"{PATH}/status")["problems"] == []

        eventually(lambda: lb.state()["Server-1"]["state"] == "up", "it is replaced")
        os.kill(lb.pid("Server-2"), signal.SIGSTOP)
        gate.open("Server-2")
        eventually(lambda: find_down_step("Server-2"), "the stopped replica is down")
        assert "--heartbeat-timeout" in find_down_step("Server-2")


def test_banner_warns_from_the_first_missed_heartbeat():
    with make_sample("--heartbeat-timeout", "2", "--max-fail-count", "100", replicas=2) as lb:
        inject(lb, "Server-1", "freeze")
        eventually(lambda: call(lb, "GET", f"{PATH}/status")["level"] == "warn", "the banner warns")
        assert lb.state()["Server-1"]["state"] == "up"

        inject(lb, "Server-1", "slow")
        eventually(lambda: call(lb, "GET", f"{PATH}/status")["level"] == "good", "the warning ends")


def test_banner_warns_while_a_frozen_replica_is_out_of_rotation():
    lb = make_sample(
        "--heartbeat-timeout", "2", "--max-fail-count", "2", "--response-timeout", "300", replicas=3
    )
    gate = TimeoutGate(lb)
    frozen = ("Server-1", "Server-2")
    with lb:
        call(lb, "POST", sending=True, bounded=False)
        for hostname in frozen:
            inject(lb, hostname, "freeze")
        eventually(
            lambda: all(call(lb, "GET")["lanes"][name]["waiting"] > 1 for name in frozen), "requests wait"
        )

        # Only one of them gets a temporary replacement, so the other stays out however long this takes.
        for hostname in frozen:
            gate.open(hostname)
            lb.wait_for(LogCode.REPLICA_LOAD_CHANGED, replica=hostname)
        gate.close()

        status = call(lb, "GET", f"{PATH}/status")
        assert (status["level"], status["problems"]) == ("warn", [])

        for hostname in frozen:
            inject(lb, hostname, "none")
        eventually(lambda: call(lb, "GET", f"{PATH}/status")["level"] == "good", "the warning ends")


def test_story_says_that_an_ejected_replica_serves_as_the_last_one():
    with make_sample() as lb:

        def get_waits():
            return " ".join(call(lb, "GET")["waits"])

        inject(lb, "Server-2", "fail")
        call(lb, "POST", sending=True, policy="round-robin")
        eventually(lambda: "it gets no requests" in get_waits(), "Server-2 is ejected")

        assert lb.call("DELETE", "/rm", {"n": 1, "hostnames": ["Server-1"]}).status == 200
        assert "It gets requests anyway" in get_waits()

        assert lb.call("DELETE", "/rm", {"n": 1, "hostnames": ["Server-2"]}).status == 200
        poll = call(lb, "GET")
        assert "Add replicas" in poll["next_click"]
        assert "Add replicas" in poll["next_run"]


def test_healing_ends_the_penalty(lb):
    def send_requests():
        return {lb.call("GET", "/home").body for _ in range(40)}

    inject(lb, "Server-1", "fail")
    send_requests()
    assert list_avoidance(lb) == {"Server-1": "failures"}

    inject(lb, "Server-1", "none")
    assert list_avoidance(lb) == {}
    assert len(send_requests()) == 2


def test_lane_at_its_load_bound_is_avoided(lb):
    inject(lb, "Server-1", "freeze")
    call(lb, "POST", sending=True, rate=50)
    eventually(lambda: list_avoidance(lb).get("Server-1") == "load_bound", "its users go elsewhere")

    call(lb, "POST", bounded=False)
    assert list_avoidance(lb) == {}


def test_hedging_lasts_until_the_reset(lb):
    inject(lb, "Server-2", "slow")
    inject(lb, "Server-1", "slow")
    call(lb, "POST", sending=True, hedging=True)
    eventually(lambda: get_session(lb)["hedges"] > 0, "a request is hedged")

    call(lb, "DELETE")
    assert not call(lb, "GET")["hedging"]


def test_reset_gives_a_first_start():
    def describe():
        fields = ("hostname", "number", "state", "requests", "restarts", "reason")
        return [[row[field] for field in fields] for row in lb.state().values()]

    with make_sample("--eject-time", "300", replicas=3) as lb:
        first_start = describe()
        call(lb, "DELETE", "/rm", n=2, hostnames=["Server-1", "Server-2"])
        call(lb, "POST", "/add", n=1, hostnames=["Server-2"])  # It gets the number 1.
        inject(lb, "Server-3", "fail")
        call(lb, "POST", sending=True, policy="round-robin", ring="classic")
        lb.wait_for(LogCode.REPLICA_EJECTED)
        assert ["Server-3" in wait for wait in call(lb, "GET")["waits"]] == [True]
        call(lb, "POST", "/lb/pause", seconds=300)

        call(lb, "DELETE")
        assert describe() == first_start
        assert count_requests(lb) == {}
        assert call(lb, "GET", "/lb/status")["problems"] == []
        assert call(lb, "GET")["steps"] == []
        assert b"Server-2" in lb.call("GET", "/home", headers={"X-Request-Id": "alice"}).body


def test_experiment_counts_what_the_metrics_count(lb):
    assert "Load bound off" in call(lb, "GET")["next_run"]
    call(lb, "POST", ring="classic", bounded=False)
    call(lb, "POST", EXPERIMENT)
    eventually(lambda: get_run(lb)["state"] == "done", "the run ends")

    run = get_run(lb)
    counts = {replica["hostname"]: replica["requests"] for replica in run["replicas"]}
    assert counts == count_requests(lb)
    assert counts["Server-1"] > 200
    assert (run["ring"]["name"], run["load_factor"], run["completed"]) == ("classic", 0, 300)
    assert "ring default" in call(lb, "GET")["next_run"]


def test_run_names_the_weights_that_its_policy_uses():
    with make_sample("--weights", "Server-1=3,Server-2=0") as lb:
        for policy, weights in (("weighted-round-robin", [3, 0]), ("round-robin", [1, 0])):
            call(lb, "POST", policy=policy)
            call(lb, "POST", EXPERIMENT)
            call(lb, "DELETE", EXPERIMENT)
            assert [replica["weight"] for replica in get_run(lb)["replicas"]] == weights


def test_experiment_refuses_changes_until_it_is_stopped(lb):
    call(lb, "POST", "/lb/pause", seconds=300)
    call(lb, "POST", EXPERIMENT)
    assert [lb.call(*change, ADMIN).status for change in CHANGES[:3]] == [409, 409, 409]

    call(lb, "DELETE", EXPERIMENT)
    assert get_run(lb)["state"] == "stopped"

    call(lb, "POST", EXPERIMENT)
    call(lb, "DELETE")
    assert call(lb, "GET")["experiments"] == []
    assert count_requests(lb) == {}


def test_configured_files_are_among_the_choices_and_an_edit_takes_over(tmp_path):
    ring, policy = tmp_path / "ring.py", tmp_path / "last.py"
    ring.write_text("def hash_point(i, j):\n    return 50 * j + i\n")
    policy.write_text("def pick(key, replicas):\n    return replicas[-1]\n")

    config = tmp_path / "server.toml"
    config.write_text(f"ring = '{ring}'\npolicy = '{policy}'")

    with make_sample("--config", str(config), replicas=1) as lb:
        call(lb, "POST", ring="classic", policy="consistent-hash")
        poll = call(lb, "GET")
        assert (poll["rings"][-1], poll["policies"][-1]) == ("ring.py", "last.py")
        assert lb.call("POST", PATH, {"ring": str(ring)}).status == 400

        call(lb, "POST", ring="ring.py")
        assert call(lb, "GET", "/lb/ring")["ring"] == "ring.py"

        call(lb, "POST", policy="last.py")
        assert call(lb, "GET")["policy"] == "last.py"

        call(lb, "POST", policy="round-robin")
        policy.write_text("def pick(key, replicas):\n    return replicas.pop()\n")
        assert loadbalancer("apply", str(config), "--url", f"http://127.0.0.1:{lb.port}").returncode == 0
        eventually(lambda: call(lb, "GET", "/lb/ring")["policy"] == "last.py", "the edited policy routes")

        call(lb, "POST", rate=5)
        assert call(lb, "GET")["policy"] == "last.py"


@pytest.mark.parametrize(("method", "path", "body"), [*CHANGES, ("GET", PATH, None)])
def test_wrong_token_and_other_site_are_refused(lb, method, path, body):
    assert lb.call(method, path, body, {"Authorization": "Bearer wrong"}).status == 401

    response = lb.call(method, path, body, {**ADMIN, "Sec-Fetch-Site": "cross-site"})
    assert response.error_code == ErrorCode.CROSS_SITE_REQUEST
    assert get_session(lb) is None


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (PATH, {"rate": 101}),
        (PATH, {"rate": 0}),
        (PATH, {"policy": "fastest"}),
        (PATH, {"ring": {"path": "my.py", "source": "SLOTS = 1"}}),
        (PATH, {"sending": True, "path": "/other"}),
        (f"{PATH}/faults", {"hostname": "Server-9", "fault": "slow"}),
        (f"{PATH}/faults", {"hostname": "Server-1", "fault": "melt"}),
    ],
)
def test_bad_input_changes_nothing(lb, path, body):
    assert lb.call("POST", path, body, ADMIN).status == 400
    assert get_session(lb) is None


@pytest.mark.parametrize("headers", [{}, {"Authorization": "Bearer "}, ADMIN])
def test_visitor_cannot_cause_a_fault(lb, headers):
    response = lb.call("PUT", "/fault/crash", headers=headers)
    assert response.status == 400
    assert response.json["message"] == "<Error> '/fault/crash' endpoint does not exist in server replicas"


@pytest.mark.linux("--workers")
def test_policy_reaches_proxy_processes_and_does_not_survive_a_restart():
    with make_sample("--workers", "2") as lb:
        call(lb, "POST", policy="round-robin")
        eventually(lambda: count_replicas_of_alice(lb) == 2, "round robin is in effect")
        call(lb, "POST", "/add", n=1)  # This saves the state.

        mark = lb.mark()
        lb.kill()
        lb.start()
        lb.wait_for(LogCode.READY, after=mark)
        assert call(lb, "GET")["policy"] == "consistent-hash"


def test_everything_ends_when_no_page_polls():
    with make_sample(idle_seconds=2) as lb:
        port = int(lb.state()["Server-1"]["address"].rpartition(":")[2])
        inject(lb, "Server-1", "fail")
        call(lb, "POST", "/lb/pause", seconds=300)
        call(lb, "POST", sending=True, policy="round-robin")
        call(lb, "POST", EXPERIMENT)

        eventually(lambda: call(lb, "GET", "/lb/ring")["policy"] == "consistent-hash", "the policy returns")
        eventually(lambda: request(port, "GET", "/home").status == 200, "the replica is healed")
        assert get_session(lb) is None
        assert get_run(lb)["state"] == "stopped"


def test_own_application_gets_neither_the_playground_nor_its_traffic():
    with make_sample(replicas=1) as lb:
        call(lb, "POST", sending=True, policy="random")
        lb.call("POST", "/lb/deploy", {"command": replica_command("plain"), "bake": 0})
        lb.wait_for(LogCode.DEPLOYMENT_DONE)

        assert call(lb, "GET") is None
        assert {lb.call(*change).status for change in CHANGES} == {409}
        eventually(lambda: call(lb, "GET", "/lb/ring")["policy"] == "consistent-hash", "the policy returns")
        assert lb.state()["Server-1"]["requests"] == 0
