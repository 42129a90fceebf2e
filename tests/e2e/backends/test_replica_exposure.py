"""A process replica that listens on a non-loopback address is reported, and the manual shows none."""

import re
import sys
from pathlib import Path

import pytest

from tests.support.harness import eventually, loadbalancer, replica_command
from tests.support.middleware_rig import MultiServiceLoadBalancer

ROOT = Path(__file__).parents[3]

_PUBLIC_BY_DEFAULT = re.compile(
    r"""(?:gunicorn|http\.server) [^`'"\n&]*(?:app:app|\.wsgi|\$PORT)[^`'"\n&]*"""
)
"""A command line of a server that listens on all addresses unless it is given one."""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists the sockets of a process")
def test_reports_exposed_replica_address(tmp_path: Path) -> None:
    services = {
        "exposed": {"command": replica_command("plain"), "env": "HOST=0.0.0.0"},
        "local": {"command": replica_command("plain")},
    }
    with MultiServiceLoadBalancer(tmp_path, services) as lb:
        port = lb.call("GET", "/lb/services/exposed/replicas").json["message"]["replicas"][0]["address"]
        address = f"0.0.0.0:{port.rpartition(':')[2]}"
        warnings = [record for record in lb.records if "addresses" in record]
        assert [(one["level"], one["service"], one["addresses"]) for one in warnings] == [
            ("warning", "exposed", [address])
        ]
        (problem,) = lb.call("GET", "/lb/status").json["message"]["problems"]
        assert (problem["level"], problem["services"]) == ("warn", ["exposed"])
        assert address in loadbalancer("status", "--url", f"http://127.0.0.1:{lb.port}").stderr

        lb.apply({**services, "exposed": services["local"]})
        eventually(
            lambda: not lb.call("GET", "/lb/status").json["message"]["problems"], "the warning is gone"
        )


def test_the_examples_bind_to_loopback() -> None:
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    lines = [line for page in pages for line in page.read_text().splitlines()]
    on_host = [line for line in lines if not line.endswith("# only in a container")]
    commands = [command for line in on_host for command in _PUBLIC_BY_DEFAULT.findall(line)]
    assert commands
    assert [command for command in commands if not re.search(r"127\.0\.0\.1|unix:", command)] == []
