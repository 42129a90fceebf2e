"""Helpers for the middleware tests."""

import base64
import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import bcrypt

from tests.support.harness import (
    HttpResponse,
    LoadBalancer,
    eventually,
    loadbalancer,
    replica_command,
)

BROWSER_HEADERS = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}


def make_user_entry(name: str, password: str, cost: int = 4) -> str:
    salt = b"$2b$%02d$%b." % (cost, hashlib.sha256(name.encode()).hexdigest()[:21].encode())
    return f"{name}:{bcrypt.hashpw(password.encode()[:72], salt).decode()}"


def make_basic_auth_header(name: str, password: str) -> dict[str, str]:
    return {"Authorization": "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()}


ANN_ENTRY, ANN_CREDENTIALS = make_user_entry("ann", "sesame"), make_basic_auth_header("ann", "sesame")


def format_config(services: Mapping[str, Mapping[str, Any]]) -> str:
    """Return a configuration. Each service defaults to one `shop` replica and the host NAME.example."""
    text = ""
    for name, options in services.items():
        defaults = {"host": f"{name}.example", "command": replica_command("shop"), "replicas": 1}
        table = {**defaults, "queue_timeout": 30, **options}
        text += f"[service.{name}]\n" + "".join(
            f"{key} = {json.dumps(value)}\n" for key, value in table.items()
        )
    return text


class MultiServiceLoadBalancer(LoadBalancer):
    """A load balancer whose configuration file defines the given services."""

    def __init__(self, folder: Path, services: Mapping[str, Mapping[str, Any]], *options: str) -> None:
        self._folder = folder
        (folder / "lb.toml").write_text(format_config(services))
        total = sum(service.get("replicas", 1) for service in services.values())
        super().__init__(
            "--config", str(folder / "lb.toml"), *options, replicas=None, wait_for_replicas=total
        )

    def get(self, site: str, path: str = "/", headers: Mapping[str, str] | None = None) -> HttpResponse:
        return self.call("GET", path, None, {"Host": f"{site}.example", **(headers or {})})

    def run_cli(self, *arguments: str) -> str:
        result = loadbalancer(*arguments, "--url", f"http://127.0.0.1:{self.port}")
        assert result.returncode == 0, result.stderr
        return result.stdout

    def apply(self, services: Mapping[str, Mapping[str, Any]]) -> str:
        (self._folder / "next.toml").write_text(format_config(services))
        return self.run_cli("apply", "--yes", str(self._folder / "next.toml"))

    def get_service_status(self, service: str) -> Any:
        rows = self.call("GET", "/lb/status").json["message"]["services"]
        return next(row for row in rows if row["service"] == service)

    def wait_for_rejection(self, service: str, rule: str) -> None:
        eventually(
            lambda: any(
                entry["rule"] == rule and entry["refused"]
                for entry in self.get_service_status(service)["front"]
            ),
            f"{rule} of {service} counts its refusals",
        )


def get_received_header(reply: HttpResponse, name: str) -> list[str]:
    """Return the values of a header that a `shop` replica received, with names normalized as in CGI."""
    assert reply.status == 200, reply.body
    return get_header_values(reply.json, name)


def get_header_values(request: Any, name: str) -> list[str]:
    def same(text: str) -> str:
        return "".join(char if char.isalnum() else "_" for char in text.upper())

    return [value for header, value in request["headers"] if same(header) == same(name)]
