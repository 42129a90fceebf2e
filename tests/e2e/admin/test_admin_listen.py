"""`--admin-listen` serves the admin API on its own address only."""

import socket
import stat
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.net.listeners import ListenError, open_admin_listener
from tests.support.admin.credentials import BEARER, TOKEN
from tests.support.harness import LoadBalancer, free_port, loadbalancer, request
from tests.support.variants import VARIANTS


@pytest.mark.parametrize("variant", VARIANTS)
def test_serves_admin_api_only_on_its_port(variant: str) -> None:
    port = free_port()
    options = ("--admin-listen", f"127.0.0.1:{port}", "--admin-token", TOKEN, "--max-body", "1")
    with LoadBalancer(*options, *VARIANTS[variant], replicas=1) as lb:
        for path in (
            "/rep",
            "/add?n=1",
            "/rm?n=1",
            "/lb",
            "/lb/",
            "/lb/health",
            "/%6cb/rep",
            "http://x/lb/rep",
        ):
            refused = lb.call("GET", path, None, BEARER)
            assert (refused.status, refused.error_code) == (404, ErrorCode.ADMIN_API_ON_OTHER_PORT)
            assert b"--admin-listen" in refused.body, "no replica gets it, with the token or the cookie"
        assert lb.call("GET", "/home").status == 200
        assert request(port, "GET", "/home").status == 404
        assert request(port, "GET", "/lb/health").status == 200
        assert request(port, "POST", "/add", {"n": 1}).status == 401
        forged = BEARER | {"X-Forwarded-For": "192.0.2.1"}
        assert request(port, "POST", "/add", {"n": 1}, forged).json["message"]["N"] == 2
        lb.wait_for(LogCode.CHANGE_REQUESTED, client="127.0.0.1")


def test_leaves_occupied_address_untouched(tmp_path: Path) -> None:
    file, path, port = tmp_path / "file", str(tmp_path / "s"), free_port()
    file.write_text("kept")
    with open_admin_listener(path, 0), open_admin_listener("127.0.0.1", port):
        for place in (
            (path, 0),
            (str(file), 0),
            ("127.0.0.1", port),
            (f"{path}x/s", 0),
            (path + "x" * 200, 0),
        ):
            with (
                pytest.raises(ListenError, match="--admin-listen"),
                open_admin_listener(*place),
            ):
                pass
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(path)
    assert file.read_text() == "kept"


@pytest.mark.parametrize(
    "value", ["5001", ":5001", "localhost", "a b:1", "::1:5001", "x:0", "x:65536", "unix:s"]
)
def test_rejects_invalid_address(value: str) -> None:
    result = loadbalancer("serve", "--admin-listen", value)
    assert (result.returncode, result.error_code) == (2, ErrorCode.INVALID_OPTION)
    assert "--admin-listen" in result.stderr


def test_cli_reaches_unix_socket_after_kill(tmp_path: Path) -> None:
    path = tmp_path / "s"
    env = {"LB_ADMIN_LISTEN": str(path)}
    with LoadBalancer(replicas=1, env=env) as lb:
        lb.kill()
        lb.start()
        assert stat.S_IMODE(path.stat().st_mode) == 0o660
        assert "Server-1" in loadbalancer("status", env=env).stdout
        assert (
            "S2" in loadbalancer("add", "1", "S2", "--service", "default", "--url", f"unix://{path}").stdout
        )
        assert "--admin-listen" in loadbalancer("rep", "--url", f"http://127.0.0.1:{lb.port}").stderr
    assert not path.exists()
    result = loadbalancer("rep", env=env)
    assert (result.returncode, result.error_code) == (1, ErrorCode.NOT_RUNNING)
    assert f"unix:{path}" in result.stderr


@pytest.mark.parametrize("options", [(), ("--admin-token", TOKEN, "--admin-paths", "none")])
def test_public_admin_api_needs_a_token_and_paths(options: tuple[str, ...]) -> None:
    refused = loadbalancer("unit", "--admin-listen", "unix:/run/lb.sock", "--admin-public", *options)
    assert refused.returncode == 2
    assert "--admin-public" in refused.stderr
