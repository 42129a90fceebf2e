"""The admin API: health, caching, configuration warnings, audit logging, sessions and large uploads."""

import http.client
import json
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from loadbalancer.admin.common.body_limits import MAX_CONFIG_BYTES
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.admin.credentials import BEARER, TOKEN, sign_in
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, loadbalancer, replica_command
from tests.support.raw import connect


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer("--admin-token", TOKEN, replicas=0) as running:
        yield running


def format_path_service(name: str, replicas: int = 1) -> str:
    command = json.dumps(replica_command("plain"))
    return f'[service.{name}]\ncommand = {command}\npath = "/{name}"\nreplicas = {replicas}\n'


def test_healthy_while_any_service_is(tmp_path: Path) -> None:
    (tmp_path / "lb.toml").write_text(format_path_service("api") + format_path_service("blog", 0))
    with LoadBalancer("--config", str(tmp_path / "lb.toml"), replicas=0) as lb:
        lb.wait_for(LogCode.REPLICA_UP, service="api")
        overall = lb.call("GET", "/lb/health")
        assert (overall.status, overall.json["message"]) == (200, "serving; 2 of 3 services cannot be served")
        statuses = [
            lb.call("GET", f"/lb/services/{name}/health").status for name in ("default", "api", "blog")
        ]
        assert statuses == [503, 200, 503]
        assert lb.call("DELETE", "/lb/services/api/rm", {"n": 1}).status == 200
        assert lb.call("GET", "/lb/health").status == 503


def test_admin_responses_are_not_cached(lb: LoadBalancer) -> None:
    for path in ("/rep", "/add", "/lb/health", "/lb/metrics", "/lb/logs", "/lb/openapi.json", "/lb/no"):
        for credentials in ({}, BEARER):
            headers = lb.call("GET", path, None, credentials).headers
            assert headers.get_all("Cache-Control") == ["no-store"], path
            assert headers.get_all("X-Content-Type-Options") == ["nosniff"], path
    assert lb.call("GET", "/lb/").headers["Cache-Control"] == "no-cache"


def test_warns_about_short_token() -> None:
    with LoadBalancer(replicas=0, env={"LB_ADMIN_TOKEN": "7"}) as lb:
        assert "admin-token" in lb.wait_for(LogCode.ADMIN_API_EXPOSED, level="warning")["reason"]


def find_values(message: str) -> set[str]:
    """Return the paths, hosts and option names in a message, without the punctuation around them."""
    return {token.rstrip(".") for token in re.findall(r"[\w/*.-]+", message)}


@pytest.mark.parametrize(
    ("line", "code", "suggestion"),
    [
        ('hosts = ["a.example"]', ErrorCode.UNKNOWN_OPTION, "host"),
        ('paths = ["/a"]', ErrorCode.UNKNOWN_OPTION, "path"),
        ('host = "münchen.example.com"', ErrorCode.INVALID_OPTION, "xn--mnchen-3ya.example.com"),
        ('host = "*.Straße.example"', ErrorCode.INVALID_OPTION, "*.xn--strae-oqa.example"),
    ],
)
def test_invalid_route_is_rejected_with_a_suggestion(
    tmp_path: Path, line: str, code: ErrorCode, suggestion: str
) -> None:
    (tmp_path / "lb.toml").write_text(f"[service.api]\n{line}\n")
    result = loadbalancer("serve", "--config", str(tmp_path / "lb.toml"))
    assert (result.returncode, result.error_code) == (2, code)
    assert suggestion in find_values(result.stderr)


INEFFECTIVE_OPTIONS = [
    ('path = "/api/*"', {"/api/*", "/api"}),
    ('path = ["/a", "/*"]', {"/*", "/"}),
    ('path = "/api/.*"', {"/api/.*", "/api"}),
    ('private = "/lb"', {"/lb", "--admin-listen"}),
    ('private = "/lb/"', {"/lb/", "--admin-listen"}),
    ('private = "/lb/metrics"', {"/lb/metrics", "--admin-listen"}),
]
"""Options that earlier releases accepted, with the offending value and the suggested fix."""


def format_service(name: str, line: str) -> str:
    command = json.dumps(replica_command("plain"))
    return f'[service.{name}]\ncommand = {command}\nhost = "{name}.example"\nreplicas = 0\n{line}\n'


def test_ineffective_paths_are_warnings_at_startup(tmp_path: Path) -> None:
    cases = {f"case{number}": case for number, case in enumerate(INEFFECTIVE_OPTIONS) if "path" in case[0]}
    file = tmp_path / "lb.toml"
    file.write_text("".join(format_service(name, line) for name, (line, _) in cases.items()))
    with LoadBalancer("--config", str(file), replicas=None) as lb:
        assert lb.call("GET", "/lb/status").status == 200
    for name, (line, values) in cases.items():
        (record,) = [record for record in lb.logged(LogCode.CONFIG_WARNING) if name in record["reason"]]
        assert values <= find_values(record["reason"]), line


@pytest.mark.parametrize(("line", "values"), INEFFECTIVE_OPTIONS)
def test_ineffective_options_are_errors_in_apply(
    lb: LoadBalancer, tmp_path: Path, line: str, values: set[str]
) -> None:
    file = tmp_path / "lb.toml"
    file.write_text(format_service("rejected", line))
    result = loadbalancer("apply", str(file), "--url", f"http://127.0.0.1:{lb.port}", "--token", TOKEN)
    assert (result.returncode, result.error_code) == (1, ErrorCode.INVALID_OPTION)
    assert values <= find_values(result.stderr)
    assert lb.call("GET", "/lb/services/rejected/replicas", None, BEARER).status == 404


def test_wrong_tokens_are_logged_without_lockout() -> None:
    lb = LoadBalancer("--admin-token", TOKEN, "--trusted-proxies", "127.0.0.1", replicas=0)
    sender = {"X-Forwarded-For": "192.0.2.7"}
    with lb:
        for _ in range(15):
            assert (
                lb.call("GET", "/lb/%1Bx?hidden", None, sender | {"Authorization": "Bearer hidden"}).status
                == 401
            )
        guesses = [lb.call("POST", "/lb/session", {"token": "hidden"}, sender).status for _ in range(15)]
        assert guesses[0] == 401
        assert 429 in guesses
        assert lb.call("GET", "/lb/metrics", None, sender | BEARER).status == 200
        assert lb.call("POST", "/lb/check-pages", None, sender | BEARER).status == 200
        assert lb.call("POST", "/lb/resume", None, sender | BEARER).status == 200
        lb.wait_for(LogCode.ADMIN_TOKEN_REJECTED, client="192.0.2.7", path="/lb/%1Bx")
        lb.wait_for(
            LogCode.CHANGE_REQUESTED, client="192.0.2.7", method="POST", path="/lb/resume", by="token"
        )
    assert len(lb.logged(LogCode.CHANGE_REQUESTED)) == 1
    assert len(lb.logged(LogCode.ADMIN_TOKEN_REJECTED)) < 30
    assert "hidden" not in str(lb.read_log())
    assert TOKEN not in str(lb.read_log())


def test_logout_ends_session_and_streams_permanently() -> None:
    with LoadBalancer("--admin-token", TOKEN, replicas=1) as lb:
        kept, ended = sign_in(lb), []
        for path in ("/lb/events", "/lb/services/default/logs?follow=true"):
            ended.append(sign_in(lb))
            with closing(
                http.client.HTTPConnection("127.0.0.1", lb.port, timeout=WAIT_TIMEOUT)
            ) as connection:
                connection.request("GET", path, headers=ended[-1])
                stream = connection.getresponse()
                assert stream.status == 200
                assert lb.call("DELETE", "/lb/session", None, ended[-1]).status == 200
                assert b"keep-alive" not in stream.read()
        lb.kill()
        lb.start()
        assert [lb.call("GET", "/lb/replicas", None, one).status for one in (kept, *ended)] == [200, 401, 401]
    assert not [record for record in lb.read_log() if record.get("level") == "error"]


def test_large_configuration_is_read_only_with_the_token(lb: LoadBalancer, tmp_path: Path) -> None:
    file = tmp_path / "lb.toml"
    file.write_text(format_path_service("api") + f"env = {[f'V{n}=' + 'x' * 1000 for n in range(300)]}")
    arguments = ("apply", str(file), "--url", f"http://127.0.0.1:{lb.port}", "--token")
    for _ in range(20):
        assert loadbalancer(*arguments, "other").error_code is ErrorCode.INVALID_TOKEN
    assert loadbalancer(*arguments, TOKEN).returncode == 0
    assert lb.call("GET", "/lb/services/api/health").status == 200
    for token, length, status in (
        (TOKEN, MAX_CONFIG_BYTES + 1, b" 413 "),
        ("other", MAX_CONFIG_BYTES, b" 401 "),
    ):
        with connect(lb) as client:
            head = f"Host: x\r\nAuthorization: Bearer {token}\r\nContent-Length: {length}"
            client.sendall(f"PUT /lb/services HTTP/1.1\r\n{head}\r\n\r\n".encode())
            assert status in client.recv(1000)


def test_workers_import_nothing_from_the_current_folder(tmp_path: Path) -> None:
    (tmp_path / "structlog.py").touch()
    lb = LoadBalancer("--workers", "2", replicas=0)
    lb.replace_program("-P", "-m", "loadbalancer")  # Like the installed command.
    lb.wrap("env", "--chdir", str(tmp_path))
    with lb:
        lb.wait_for(LogCode.WORKERS_READY)


@pytest.mark.parametrize("option", ["--otlp", "--acme-directory"])
@pytest.mark.parametrize(
    "url", ["http://u:hidden@h", "ftp://hidden@h", "u:hidden@h", "http://u:a@/'hidden@h"]
)
def test_errors_hide_url_password(option: str, url: str) -> None:
    result = loadbalancer("serve", option, url)
    assert result.returncode == 2
    assert "…@h" in result.stderr
    assert "hidden" not in result.stderr
