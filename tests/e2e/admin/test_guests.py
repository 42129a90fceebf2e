"""What a client without the admin token may do, on every route and for each thing that a server can run."""

import http.client
import os
import re
import shutil
import signal
import sys
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.admin.credentials import TOKEN
from tests.support.admin.route_list import list_admin_routes
from tests.support.harness import (
    GUEST,
    PYTHON,
    WAIT_TIMEOUT,
    LoadBalancer,
    eventually,
    loadbalancer,
    quote_path,
)

ROOT = Path(__file__).parents[3]

SAMPLE = ("--backend", "process")
"""Without one of these options, the harness runs an application."""

OPEN, APPLICATIONS, SAMPLES, NOBODY = "open", "applications", "samples", "nobody"

ROUTES = {
    OPEN: """
        GET /rep | GET /lb/rep | GET /lb/health | GET /lb | GET /lb/ | GET /lb/page/<name>
        GET /lb/session | POST /lb/session | DELETE /lb/session
    """,
    APPLICATIONS: """
        GET /add | POST /add | GET /lb/add | POST /lb/add | GET /rm | DELETE /rm | GET /lb/rm | DELETE /lb/rm
        GET /lb/replicas | POST /lb/replicas | DELETE /lb/replicas | GET /lb/ring | GET /lb/metrics
    """,
    SAMPLES: """
        GET /lb/deploy | GET /lb/events | GET /lb/logs | GET /lb/openapi.json
        GET /lb/processes | GET /lb/scaling | GET /lb/services | GET /lb/status | GET /lb/usage
        GET /lb/versions | POST /lb/pause | POST /lb/resume | POST /lb/processes/<name>/scale
        POST /lb/replicas/<hostname>/restart | POST /lb/replicas/add | POST /lb/replicas/remove
        GET /lb/playground | POST /lb/playground | DELETE /lb/playground | GET /lb/playground/status
        POST /lb/playground/experiment | DELETE /lb/playground/experiment | POST /lb/playground/faults
    """,
    NOBODY: """
        POST /lb/deploy | DELETE /lb/deploy | POST /lb/rollback | POST /lb/check-pages | POST /lb/hot-restart
        PUT /lb/services | DELETE /lb/retired/<name> | GET /lb/change | GET /lb/env | GET /lb/ended-work
        PUT /lb/projects/<name> | DELETE /lb/projects/<name>
        GET /lb/projects/<name>/changes/<id> | PUT /lb/projects/<name>/changes/<id>
        GET /lb/jobs | POST /lb/jobs | GET /lb/jobs/<id> | DELETE /lb/jobs/<id>
        POST /lb/run | POST /lb/run/<id>/input | POST /lb/run/<id>/control
        GET /lb/cron | POST /lb/cron/<name>/run | GET /lb/certificates | POST /lb/certificates/retry
        POST /lb/backup | POST /lb/backup/<service>/<artifact> | POST /lb/backup/data
        PUT /lb/backup/moves/<id> | DELETE /lb/backup/moves/<id> | GET /lb/restore | POST /lb/restore
        PUT /lb/uploads/<digest> | PUT /lb/uploads/data-<digest> | GET /lb/folders | POST /lb/folders
        POST /lb/revert-upgrade | GET /lb/images | POST /lb/images | POST /lb/images/reuse
        GET /lb/services/<name> | POST /lb/services/<name> | DELETE /lb/services/<name>
        GET /lb/services/<name>/<path:rest> | POST /lb/services/<name>/<path:rest>
        PUT /lb/services/<name>/<path:rest> | DELETE /lb/services/<name>/<path:rest>
    """,
}
"""Every admin route, by the widest audience that it has without a token."""

AUDIENCES = {
    route.strip(): audience for audience, text in ROUTES.items() for route in re.split(r"[|\n]", text.strip())
}

APPLICATION = """
import http.server, os, sys
print("private output", flush=True)
if os.path.exists(os.environ.get("BROKEN", "")):
    sys.exit("private output")
http.server.test(http.server.SimpleHTTPRequestHandler, port=int(os.environ["PORT"]), bind="127.0.0.1")
"""


@pytest.fixture
def application(tmp_path):
    """The command of a program that prints a secret, and fails while the file in `BROKEN` exists."""
    (tmp_path / "app.py").write_text(APPLICATION)
    return f"{PYTHON} {quote_path(tmp_path / 'app.py')}"


def open_as_guest(lb, method, path, headers=None):
    connection = http.client.HTTPConnection("127.0.0.1", lb.port, timeout=WAIT_TIMEOUT)
    connection.request(method, path, headers=headers or {})
    return connection


def is_refused(lb, route, headers=None):
    method, rule = route.split()
    connection = open_as_guest(lb, method, re.sub(r"<[^>]+>", "x", rule), headers)
    try:
        return connection.getresponse().status == 401  # The body may be a stream that never ends.
    finally:
        connection.close()


def run(lb, *arguments):
    return loadbalancer(*arguments, "--url", f"http://127.0.0.1:{lb.port}")


@pytest.mark.smoke
def test_the_table_has_every_route():
    assert sorted(AUDIENCES) == sorted(list_admin_routes())


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("options", "audiences"),
    [
        pytest.param((), {OPEN}, id="application"),
        pytest.param(SAMPLE, {OPEN, APPLICATIONS, SAMPLES}, id="sample"),
        pytest.param(("--admin-guests",), {OPEN, APPLICATIONS}, id="admin-guests"),
        pytest.param((*SAMPLE, "--empty"), {OPEN}, id="empty"),
        pytest.param((*SAMPLE, "--admin-guests", "--admin-token", TOKEN), {OPEN}, id="given token"),
        pytest.param(("--admin-token", "${TOKEN}", "--admin-guests"), {OPEN, APPLICATIONS}, id="placeholder"),
    ],
)
def test_a_guest_reaches_only_the_routes_of_its_audience(options, audiences):
    with LoadBalancer(*options, replicas=None if "--empty" in options else 0) as lb:
        admitted = {route for route in AUDIENCES if not is_refused(lb, route)}

    assert admitted == {route for route, audience in AUDIENCES.items() if audience in audiences}


def test_it_does_not_matter_where_a_request_seems_to_come_from():
    foreign = {"Host": "pc7.example.edu", "X-Forwarded-For": "203.0.113.7"}
    with LoadBalancer(*SAMPLE, replicas=0) as lb:
        for headers in ({}, foreign, {"Authorization": "Bearer a-token-for-another-server"}):
            assert not is_refused(lb, "GET /lb/services/default/status", headers)
            assert is_refused(lb, "POST /lb/services/default/jobs", headers)

        assert lb.call("PUT", "/add", headers=GUEST).error_code is ErrorCode.METHOD_NOT_ALLOWED
        assert lb.call("GET", "/lb/typo", headers=GUEST).error_code is ErrorCode.NOT_FOUND


def test_the_metrics_token_still_guards_the_metrics():
    with LoadBalancer(*SAMPLE, "--admin-guests", "--metrics-token", TOKEN, replicas=0) as lb:
        assert is_refused(lb, "GET /lb/metrics")
        assert not is_refused(lb, "GET /lb/metrics", {"Authorization": f"Bearer {TOKEN}"})


def test_an_application_closes_a_fleet_until_a_fresh_start(application):
    lb = LoadBalancer(*SAMPLE, "--keep-versions", "2", replicas=1)
    with lb:
        stream = open_as_guest(lb, "GET", "/lb/logs?follow=true")
        response = stream.getresponse()
        assert response.status == 200

        assert run(lb, "deploy", "--bake", "0", "--command", application).returncode == 0
        assert b"private output" not in response.read()
        stream.close()
        assert is_refused(lb, "GET /lb/logs")

        # These push the application's version out of the history.
        assert run(lb, "rollback").returncode == 0
        for number in range(3):
            assert run(lb, "deploy", "--bake", "0", "--env", f"NUMBER={number}").returncode == 0
        assert 2 not in [
            each["version"] for each in lb.call("GET", "/lb/versions").json["message"]["versions"]
        ]

    with lb:
        assert is_refused(lb, "GET /lb/logs")

    lb.add_options("--fresh")
    with lb:
        assert b"private output" in lb.call("GET", "/lb/logs?since=1h").body
        logs = lb.call("GET", "/lb/logs?since=1h", headers=GUEST)
        assert logs.status == 200
        assert b"private output" not in logs.body


def test_a_removed_project_keeps_a_fleet_closed_until_it_is_forgotten(tmp_path, monkeypatch):
    (tmp_path / "lb.toml").write_text('[service.shop]\nhost = "shop.test"\nstatic = "public"\n')
    (tmp_path / "public").mkdir()
    (tmp_path / "public" / "index.html").write_text("shop")
    monkeypatch.chdir(tmp_path)

    lb = LoadBalancer(*SAMPLE, replicas=1)
    with lb:
        assert lb.wait_for(LogCode.READY)["dashboard_remedy"] is None
        assert run(lb, "up").returncode == run(lb, "down", "--yes").returncode == 0
        assert lb.call("GET", "/home").status == 200
        assert is_refused(lb, "GET /lb/services")

    with lb:
        assert "loadbalancer dashboard" in lb.wait_for(LogCode.READY, count=2)["dashboard_remedy"]

        assert run(lb, "forget", "shop").returncode == 0
        assert not is_refused(lb, "GET /lb/services")


def test_new_versions_of_a_sample_keep_it_open_but_a_command_of_the_user_does_not():
    with LoadBalancer(*SAMPLE, "--keep-versions", "1", replicas=1) as lb:
        for number in range(3):
            assert run(lb, "deploy", "--bake", "0", "--env", f"NUMBER={number}").returncode == 0
        assert not is_refused(lb, "GET /lb/logs")

        assert run(lb, "deploy", "--bake", "0", "--before", "echo private output").returncode == 0
        assert is_refused(lb, "GET /lb/logs")


@pytest.mark.parametrize("option", ["--before", "--release-command"])
def test_a_command_before_the_first_start_closes_a_sample(option):
    with LoadBalancer(*SAMPLE, option, "echo private output", replicas=1) as lb:
        assert b"private output" in lb.call("GET", "/lb/logs").body
        assert is_refused(lb, "GET /lb/logs")


def test_a_command_in_an_applied_file_closes_a_sample(tmp_path):
    file = tmp_path / "server.toml"
    file.write_text("replicas = 1\nbake = 0\n")
    with LoadBalancer(*SAMPLE, "--config", str(file), replicas=None, wait_for_replicas=1) as lb:
        assert not is_refused(lb, "GET /lb/logs")

        file.write_text(file.read_text() + 'env = ["A=1"]\nrelease-command = "echo private output"\n')
        assert run(lb, "apply", str(file)).returncode == 0
        assert b"private output" in lb.call("GET", "/lb/logs").body
        assert is_refused(lb, "GET /lb/logs")


@pytest.mark.parametrize(
    ("command", "package", "is_sample"),
    [
        ("python -m server likes", None, True),
        ("python -m loadbalancer.bundled server likes", None, True),
        ("python -m server likes", "clone", True),
        ("python -m server likes", "own", False),
        ("python -m server", "own", False),
    ],
)
def test_a_users_own_package_named_server_is_no_sample(tmp_path, monkeypatch, command, package, is_sample):
    monkeypatch.chdir(tmp_path)
    if package:
        (tmp_path / "server").mkdir()
        (tmp_path / "server" / "__init__.py").touch()
        (tmp_path / "server" / "__main__.py").write_text(APPLICATION)
    if package == "clone":
        (tmp_path / "loadbalancer").mkdir()
        shutil.copy(ROOT / "loadbalancer" / "bundled.py", tmp_path / "loadbalancer")

    path = {"PATH": str(Path(sys.executable).parent)}
    with LoadBalancer("--command", command, replicas=0, env=path) as lb:
        assert is_refused(lb, "GET /lb/logs") is not is_sample


def test_admin_guests_get_no_output_of_the_application(application, tmp_path):
    broken = tmp_path / "broken"
    with LoadBalancer(
        "--command", application, "--env", f"BROKEN={broken}", "--admin-guests", replicas=1
    ) as lb:
        lb.expect_error(LogCode.REQUEST_FAILED)
        broken.touch()
        assert b"private output" in lb.call("POST", "/add", {"n": 1}).body

        refusal = lb.call("POST", "/add", {"n": 1}, GUEST)
        assert refusal.status == 500
        assert "exited" in refusal.json["message"]

        mark = lb.mark()
        os.kill(lb.pid("Server-1"), signal.SIGKILL)
        lb.wait_for(LogCode.REPLICA_DOWN, after=mark)
        eventually(lambda: "private output" in lb.state()["Server-1"]["reason"], "the reason has the output")

        replicas = lb.call("GET", "/lb/replicas", headers=GUEST)
        assert replicas.json["message"]["replicas"][0]["reason"]
        assert b"private output" not in refusal.body + replicas.body


def test_a_guest_cannot_use_up_an_idempotency_key():
    key = {"Idempotency-Key": "build-42"}
    with LoadBalancer("--admin-guests", replicas=0) as lb:
        assert lb.call("POST", "/add", {"hostnames": ["A"]}, key | GUEST).status == 200
        assert lb.call("POST", "/add", {"hostnames": ["B"]}, key).status == 200


def test_the_commands_for_admin_guests_need_no_token(tmp_path, monkeypatch):
    with LoadBalancer("--admin-guests", replicas=1) as lb:

        def run_as_guest(*arguments):
            other_user = {"XDG_STATE_HOME": str(tmp_path / "other")}
            return loadbalancer(*arguments, "--url", f"http://127.0.0.1:{lb.port}", env=other_user)

        assert run_as_guest("status").error_code is ErrorCode.TOKEN_REQUIRED
        assert run_as_guest("add", "1", "new").returncode == 0
        assert "removed new" in run_as_guest("rm", "1").stderr
        assert "Server-1" in run_as_guest("rep").stdout

        monkeypatch.chdir(tmp_path)
        Path("lb.toml").write_text("admin-guests = true\n")
        assert "Server-1" in run_as_guest("rep").stdout

        # Only the list of services tells which of them belong to a project.
        Path("lb.toml").write_text('project = "shop"\ncommand = "true"\n')
        assert "--service NAME" in run_as_guest("rm", "1").stderr
        assert "Server-1" in run_as_guest("rep", "--service", "default").stdout


@pytest.mark.parametrize("is_sample", [True, False])
def test_only_the_refusal_of_a_closed_sample_suggests_a_fresh_start(is_sample):
    with LoadBalancer(*(SAMPLE if is_sample else ()), "--before", "echo private output", replicas=1) as lb:
        message = lb.call("POST", "/add", {"n": 1}, GUEST).json["message"]

        assert ("another program has run" in message) is ("--fresh" in message) is is_sample
        assert "private output" not in message
        assert "--fresh" not in lb.call("GET", "/lb/env", headers=GUEST).json["message"]
