"""Describes a running server as its visitors and its operator see it, in terms that every release has."""

import json
import threading
from base64 import b64encode
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from analysis.harness.load_balancer import LoadBalancer, eventually

TOKEN = "token-of-the-frozen-servers"
PASSWORDS = {"ann": "sesame", "bob": "barley"}

_SHOWN_HEADERS = ("Location", "X-Edition", "X-Area")


def call_admin(lb: LoadBalancer, method: str, path: str, body: Any = None) -> Any:
    """Return the message of an admin request that must succeed."""
    response = lb.call(method, path, body, {"Authorization": f"Bearer {TOKEN}"})
    assert response.status < 300, (method, path, response.body)
    return response.json["message"]


def visit(lb: LoadBalancer, request: str) -> dict[str, Any]:
    """Send a GET such as `shop.test/admin as ann`, and describe the response."""
    address, _, user = request.partition(" as ")
    host, _, path = address.partition("/")
    headers = {"Host": host}
    if user:
        headers["Authorization"] = "Basic " + b64encode(f"{user}:{PASSWORDS[user]}".encode()).decode()

    response = lb.call("GET", f"/{path}", None, headers)
    shown: dict[str, Any] = {"status": response.status}
    shown |= {name: response.headers[name] for name in _SHOWN_HEADERS if name in response.headers}

    # The wording of an error may change.
    if response.status == 200:
        is_json = response.headers.get_content_type() == "application/json"
        shown["body"] = response.json if is_json else response.body.decode()
    return shown


def describe_service(lb: LoadBalancer, prefix: str, parts: Iterable[str]) -> dict[str, Any]:
    """Describe the service whose admin API is at `prefix`. `parts` names those that its release has."""
    shown: dict[str, Any] = {}
    if "versions" in parts:
        versions = call_admin(lb, "GET", f"{prefix}/versions")["versions"]
        shown["versions"] = [entry["version"] for entry in versions]

    if "replicas" in parts:
        shown["replicas"] = _describe_replicas(call_admin(lb, "GET", f"{prefix}/replicas")["replicas"])

    if "workers" in parts:
        types = call_admin(lb, "GET", f"{prefix}/processes")["processes"]
        workers = [worker for entry in types if entry["name"] != "web" for worker in entry["replicas"]]
        shown["workers"] = _describe_replicas(workers)

    if "cron" in parts:
        jobs = call_admin(lb, "GET", f"{prefix}/cron")["jobs"]
        shown["cron"] = {job["name"]: [job["schedule"], job["timezone"], job["command"]] for job in jobs}
    return shown


def _describe_replicas(replicas: list[dict[str, Any]]) -> dict[str, str]:
    return {replica["hostname"]: f"version {replica['version']}, {replica['state']}" for replica in replicas}


def observe(lb: LoadBalancer, outline: dict[str, Any]) -> dict[str, Any]:
    """Return the view of a server. The keys of `outline`, which may be another view, say what to look at."""
    requests = {request: visit(lb, request) for request in outline["requests"]}
    if "hostnames" in outline:  # Releases before 1.0 had no list of services.
        return {"hostnames": sorted(call_admin(lb, "GET", "/rep")["replicas"]), "requests": requests}

    names = sorted(entry["service"] for entry in call_admin(lb, "GET", "/lb/services")["services"])
    services = {
        name: describe_service(lb, f"/lb/services/{name}", outline["services"].get(name, ()))
        for name in names
    }
    return {"services": services, "requests": requests}


def assert_shows(lb: LoadBalancer, expected: dict[str, Any]) -> None:
    """Wait until a server shows a view. No request that the view refuses may get through meanwhile."""
    refused = [
        request for request, shown in expected["requests"].items() if shown["status"] in (401, 403, 404)
    ]
    seen: dict[str, Any] = {}

    def matches() -> bool:
        seen.update(observe(lb, expected))
        if opened := [request for request in refused if seen["requests"][request]["status"] == 200]:
            raise RuntimeError(f"protected content was served: {opened}")
        return seen == expected

    # The comparison says more than the timeout.
    with suppress(AssertionError):
        eventually(matches, "the server shows the view")
    assert observe(lb, expected) == expected


class _UpstreamHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = json.dumps({"key": self.headers["X-Key"]}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *values: object) -> None:
        pass


@contextmanager
def run_upstream() -> Iterator[int]:
    """Run an external server that responds with the `X-Key` that it has received, and yield its port."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _UpstreamHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server.server_port
        server.shutdown()
