"""Proxy processes and clients see a stricter access control at once."""

import signal
from pathlib import Path

from tests.support.harness import LoadBalancer, eventually, loadbalancer, replica_command
from tests.support.middleware_rig import (
    ANN_CREDENTIALS,
    ANN_ENTRY,
    MultiServiceLoadBalancer,
    format_config,
    make_basic_auth_header,
    make_user_entry,
)


def test_workers_require_password_only_after_successful_apply(tmp_path: Path) -> None:
    changed = tmp_path / "changed.toml"
    changed.write_text(format_config({"shop": {"command": "no-such-program", "basic_auth": [ANN_ENTRY]}}))
    with MultiServiceLoadBalancer(tmp_path, {"shop": {}}, "--workers", "2") as lb:
        assert loadbalancer("apply", str(changed), "--url", f"http://127.0.0.1:{lb.port}").returncode == 1
        assert {lb.get("shop").status for _ in range(10)} == {200}

        lb.apply({"shop": {"basic_auth": [ANN_ENTRY]}})
        assert {lb.get("shop").status for _ in range(10)} == {401}
        assert lb.get("shop", "/", ANN_CREDENTIALS).status == 200


def test_sighup_reloads_users_file_without_config(tmp_path: Path) -> None:
    users = tmp_path / "users"
    users.write_text(f"{ANN_ENTRY}\n{make_user_entry('eve', 'e')}")
    with LoadBalancer(
        "--command", replica_command("plain"), "--basic-auth-file", str(users), replicas=1
    ) as lb:
        assert lb.call("GET", "/home", None, make_basic_auth_header("eve", "e")).status == 200
        users.write_text(ANN_ENTRY)
        lb.process.send_signal(signal.SIGHUP)
        eventually(
            lambda: lb.call("GET", "/home", None, make_basic_auth_header("eve", "e")).status == 401,
            "eve is rejected",
        )
        assert lb.call("GET", "/home", None, ANN_CREDENTIALS).status == 200
