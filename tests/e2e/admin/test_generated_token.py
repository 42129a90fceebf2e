"""The token that `serve` generates: its file, how commands find it, and what a refused client is told."""

import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import quote

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.fleet_parts import list_generated_token
from tests.support.admin.credentials import TOKEN
from tests.support.harness import (
    GUEST,
    LoadBalancer,
    eventually,
    free_port,
    has_ipv6_loopback,
    loadbalancer,
    replica_command,
)


def get_token_file(lb):
    return lb.state_folder / "admin-tokens" / "default" / "token"


def get_status(lb, token):
    return lb.call("GET", "/lb/env", headers={"Authorization": f"Bearer {token}"}).status


def list_variables(port, host="127.0.0.1", **env):
    return loadbalancer("env", "--url", f"http://{host}:{port}", env=env)


@pytest.mark.smoke
def test_the_token_is_private_and_outlasts_restarts_until_destroy(usual_umask):
    lb = LoadBalancer(replicas=1)
    with lb:
        token = get_token_file(lb).read_text().strip()
        assert get_token_file(lb).stat().st_mode & 0o077 == 0
        assert (get_status(lb, token), get_status(lb, TOKEN)) == (200, 401)
        assert list_variables(lb.port, "localhost").returncode == 0

    with lb:
        assert get_status(lb, token) == 200
    assert token not in str(lb.records)

    destroyed = loadbalancer(
        "destroy", "default", "--yes", env={"XDG_STATE_HOME": str(lb.state_folder.parent)}
    )
    assert destroyed.returncode == 0
    assert not get_token_file(lb).parent.exists()


def test_destroy_leaves_the_token_to_the_fleet_on_another_port(tmp_path):
    env = {"XDG_STATE_HOME": str(tmp_path)}
    with LoadBalancer(replicas=0, env=env) as first, LoadBalancer(replicas=0, env=env):
        pass

    assert loadbalancer("destroy", "default", "--yes", "--port", str(first.port), env=env).returncode == 0
    assert get_token_file(first).exists()


def test_destroy_leaves_a_token_that_a_load_balancer_still_uses():
    with LoadBalancer(replicas=0) as lb:
        assert list(list_generated_token(lb.state_folder, "default")) == []
    assert len(list(list_generated_token(lb.state_folder, "default"))) == 1


def test_a_refusal_has_a_command_that_prints_the_token(tmp_path):
    home = tmp_path / "the home"
    with LoadBalancer(replicas=0, env={"HOME": str(home), "XDG_STATE_HOME": str(home / "my state")}) as lb:
        refusal = lb.call("POST", "/add", {"n": 1}, GUEST)
        command = lb.call("GET", "/lb/session", headers=GUEST).json["message"]["token_command"]

        assert refusal.error_code is ErrorCode.TOKEN_REQUIRED
        assert "admin-guests" in refusal.json["message"]
        assert refusal.json["message"].endswith(command)
        assert "the home" not in command

        printed = subprocess.check_output(["/bin/sh", "-c", command], env={"HOME": str(home)}, text=True)
        assert get_status(lb, printed.strip()) == 200

        # Another user has another state folder.
        result = list_variables(lb.port, XDG_STATE_HOME=str(tmp_path / "other"))
        assert result.error_code is ErrorCode.TOKEN_REQUIRED
        assert f"\nTo print the token, run this where the load balancer runs: {command}\n" in result.stderr


@pytest.mark.parametrize(("options", "names_command"), [((), True), (("--backend", "process"), False)])
def test_ready_names_the_dashboard_command_for_an_application(options, names_command):
    with LoadBalancer(*options, replicas=1) as lb:
        remedy = lb.wait_for(LogCode.READY)["dashboard_remedy"]

    assert remedy == (
        f"run `loadbalancer dashboard --url http://127.0.0.1:{lb.port}`" if names_command else None
    )


@pytest.mark.parametrize("value", ["", " ", "${TOKEN}", "/run/secrets/token"])
def test_an_empty_token_or_a_placeholder_counts_as_none(tmp_path, value):
    (tmp_path / "server.toml").write_text(f'admin-token = "{value}"\n')
    with LoadBalancer("--config", str(tmp_path / "server.toml"), replicas=0) as lb:
        assert get_status(lb, value) == 401
        assert list_variables(lb.port, LB_ADMIN_TOKEN=value.strip()).returncode == 0


def test_a_placeholder_opens_neither_the_metrics_nor_the_public_port():
    placeholder = "REPLACE-WITH-ANOTHER-RANDOM-TOKEN"
    with LoadBalancer("--backend", "process", "--metrics-token", placeholder, replicas=0) as lb:
        assert lb.call("GET", "/lb/metrics", headers={"Authorization": f"Bearer {placeholder}"}).status == 401

    admin_port = free_port()
    options = ("--admin-listen", f"127.0.0.1:{admin_port}", "--admin-public", "--admin-token", placeholder)
    with LoadBalancer(*options, replicas=0) as lb:
        assert get_status(lb, placeholder) == 401
        assert list_variables(lb.port).returncode == 0
        assert list_variables(admin_port).returncode == 0


def test_a_given_token_is_not_replaced_by_an_earlier_generated_one():
    lb = LoadBalancer(replicas=0)
    with lb:
        generated = lb.admin_token

    lb.add_options("--admin-token", TOKEN)
    with lb:
        assert get_status(lb, generated) == 401
        assert list_variables(lb.port, LB_ADMIN_TOKEN=TOKEN).returncode == 0


def test_a_refusal_advises_a_restart_once_the_file_has_lost_the_token():
    with LoadBalancer(replicas=0) as lb:
        for change in (get_token_file(lb).unlink, lambda: get_token_file(lb).write_text("a" * 32)):
            change()
            refusal = loadbalancer("hot-restart", "--url", f"http://127.0.0.1:{lb.port}").stderr

            assert "start it again" in refusal
            assert "cat " not in refusal
            assert lb.call("GET", "/lb/session", headers=GUEST).json["message"]["token_command"] is None


def test_a_damaged_file_gets_a_new_token():
    lb = LoadBalancer(replicas=0)
    get_token_file(lb).parent.mkdir(parents=True)
    get_token_file(lb).write_text("abc\n")
    with lb:
        assert get_status(lb, "abc") == 401
        assert list_variables(lb.port).returncode == 0


def test_without_a_file_the_site_is_served_and_the_admin_api_is_closed():
    lb = LoadBalancer(replicas=1)
    lb.state_folder.mkdir()
    (lb.state_folder / "admin-tokens").touch()
    with lb:
        assert lb.logged(LogCode.ADMIN_TOKEN_NOT_SAVED)
        assert lb.call("GET", "/home").status == 200
        assert "restart it with admin-token" in lb.call("GET", "/lb/env").json["message"]


def test_commands_find_the_token_for_each_address_of_the_admin_api():
    admin_port = free_port()
    with LoadBalancer("--admin-listen", f"127.0.0.1:{admin_port}", replicas=0):
        assert list_variables(admin_port).returncode == 0

    with LoadBalancer("--host", "0.0.0.0", replicas=0) as lb:
        assert list_variables(lb.port).returncode == 0


@pytest.mark.skipif(not has_ipv6_loopback(), reason="needs IPv6")
def test_commands_find_the_token_of_a_dual_stack_listener():
    with LoadBalancer("--host", "::", replicas=0) as lb:
        assert [list_variables(lb.port, host).returncode for host in ("127.0.0.1", "[::1]")] == [0, 0]


def test_commands_stop_sending_the_token_once_the_port_is_closed(held):
    options = ("--command", replica_command("odd"), "--drain-timeout", "600")
    with LoadBalancer(*options, replicas=1) as lb, ThreadPoolExecutor() as pool:
        draining = pool.submit(lb.call, "GET", f"/hold?while={quote(str(held))}")
        try:
            eventually(lambda: lb.state()["Server-1"]["in_flight"] == 1, "the request is in flight")
            lb.process.send_signal(signal.SIGTERM)
            eventually(lambda: not lb.is_accepting(), "the port is closed")
            assert lb.admin_headers == {}
        finally:
            held.unlink()

        assert draining.result().status == 200
        assert lb.process.wait(lb.wait_timeout) == 0


def test_commands_find_the_token_after_a_hot_restart():
    with LoadBalancer(replicas=0) as lb:
        assert loadbalancer("hot-restart", "--url", f"http://127.0.0.1:{lb.port}").returncode == 0
        assert list_variables(lb.port).returncode == 0


@pytest.mark.parametrize("is_killed", [False, True])
def test_another_program_on_the_port_does_not_get_the_token(is_killed):
    received = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            received.append(self.headers["Authorization"])
            self.send_error(404)

    with LoadBalancer(replicas=0) as lb:
        if is_killed:
            lb.kill()

    with HTTPServer(("127.0.0.1", lb.port), Handler) as server, ThreadPoolExecutor() as pool:
        pool.submit(server.serve_forever, 0.05)
        try:
            assert list_variables(lb.port).returncode != 0
        finally:
            server.shutdown()

    assert set(received) == {None}
