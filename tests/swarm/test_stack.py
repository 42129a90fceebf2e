"""`stack.yml` as its users run it: deployed on a Swarm, changed, and removed without a trace."""

import json
import os
import re
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest
import trustme

from tests.support.docker.shared_images import build_sample_images
from tests.support.harness import eventually
from tests.support.swarm.engines import IMAGE, WAIT_TIMEOUT_SECONDS, SwarmCluster, enter_network, host_pid

ROOT = Path(__file__).parent.parent.parent
STACK = "lbstack"
SERVER = "python -m http.server $PORT"
SLOW_SERVER_SCRIPT = """
import http.server, time
class Handler(http.server.SimpleHTTPRequestHandler):
    def do_POST(self):
        self.send_response(200)
        self.end_headers()
        time.sleep(5)
        self.wfile.write(b"whole")
http.server.test(Handler, port=5000, bind="0.0.0.0")
"""
FETCH_SCRIPT = (
    "import sys, urllib.request as r; print(r.urlopen(f'http://127.0.0.1:5000{sys.argv[1]}').read().decode())"
)


@pytest.fixture(scope="module")
def image(engines: SwarmCluster, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Build the image of the load balancer, and load it into all nodes."""
    build_sample_images(tmp_path_factory)
    engines.run("load", "loadbalancer:latest")


@contextmanager
def deploy_stack(engines: SwarmCluster, command: str, *files: Path) -> Iterator[None]:
    socket = engines.nodes[engines.manager]
    options = {
        "LB_IMAGE": IMAGE,
        "LB_COMMAND": command,
        "LB_PUBLISH_MODE": "host",  # The mesh of a Swarm needs more of the kernel than containers do.
        "LB_DOCKER_SOCKET": socket.removeprefix("unix://").replace(engines.manager, "{{.Node.Hostname}}"),
    }
    named = [f"--compose-file={file}" for file in (*files, ROOT / "stack.yml")]
    engines.docker("stack", "deploy", *named, STACK, env=options)
    try:
        yield
    finally:
        engines.docker("stack", "rm", STACK)
        eventually(
            lambda: list_stack_objects(engines) == [], "nothing of the stack is left", WAIT_TIMEOUT_SECONDS
        )


@pytest.fixture
def stack(engines: SwarmCluster, image: None) -> Iterator[None]:
    with deploy_stack(engines, SERVER):
        yield


def wait_for_healthy_container(engines: SwarmCluster) -> str:
    """Wait for a load balancer of the stack that responds, and return its container."""
    listing = ("ps", "--quiet", "--no-trunc", "--filter", f"name={STACK}_lb", "--filter", "health=healthy")
    eventually(lambda: bool(engines.docker(*listing)), "a load balancer serves", WAIT_TIMEOUT_SECONDS)
    return engines.docker(*listing).split()[0]


def list_stack_objects(engines: SwarmCluster) -> list[str]:
    """Return everything in the Swarm that has to do with the stack."""
    found = []
    for kind in ("service", "config", "secret", "network"):
        listed = engines.docker(kind, "ls", "--format", "{{.Name}}").split()
        found += [name for name in listed if STACK in name or name.startswith("Server-")]
    return found


def run_in_container(engines: SwarmCluster, container: str, *argv: str) -> str:
    """Return the output of a command, or an empty string if it fails."""
    command = ["docker", "--host", engines.nodes[engines.manager], "exec", container, *argv]
    result = subprocess.run(command, capture_output=True, text=True)
    return "" if result.returncode else result.stdout


def fetch(engines: SwarmCluster, container: str, path: str) -> str:
    """Return the body of a load balancer's response, or an empty string if the request fails."""
    return run_in_container(engines, container, "python", "-c", FETCH_SCRIPT, path)


def wait_for_replicas(engines: SwarmCluster) -> str:
    """Wait until the three replicas of the stack serve, and return the container of a load balancer."""
    container = wait_for_healthy_container(engines)

    def all_up() -> bool:
        answer = run_in_container(engines, container, "loadbalancer", "get", "/lb/replicas")
        replicas = json.loads(answer)["message"]["replicas"] if answer else []
        return [replica["state"] for replica in replicas] == ["up"] * 3

    eventually(all_up, "three replicas serve", WAIT_TIMEOUT_SECONDS)
    return container


def test_stack_serves_and_removes_cleanly(engines: SwarmCluster, stack: None) -> None:
    assert "Directory listing" in fetch(engines, wait_for_replicas(engines), "/")
    assert (
        engines.docker("service", "ls", "--filter", f"name={STACK}_lb", "--format", "{{.Mode}}") == "global"
    )
    listed = engines.docker("stack", "services", "--format", "{{.Name}}", STACK).split()
    assert sorted(listed) == ["Server-1", "Server-2", "Server-3", f"{STACK}_lb"]
    engines.docker("stack", "rm", STACK)
    eventually(
        lambda: list_stack_objects(engines) == [], "nothing of the stack is left", WAIT_TIMEOUT_SECONDS
    )


@pytest.mark.long
def test_stack_handles_signals_and_drains_requests(engines: SwarmCluster, image: None) -> None:
    with deploy_stack(engines, f"python -c '{SLOW_SERVER_SCRIPT}'"):
        lb = wait_for_replicas(engines)
        with closing(HTTPConnection("127.0.0.1", 5000, timeout=WAIT_TIMEOUT_SECONDS)) as client:
            with ThreadPoolExecutor(1, initializer=enter_network, initargs=(host_pid(lb),)) as inside:
                inside.submit(client.connect).result()
            for name in ("HUP", "USR1"):
                engines.docker("kill", "--signal", name, lb)
            client.request("POST", "/")
            answer = client.getresponse()
            engines.docker("kill", "--signal", "TERM", lb)
            assert answer.read() == b"whole"
        assert engines.docker("wait", lb) == "0"


@pytest.mark.long
def test_documented_examples(engines: SwarmCluster, image: None, tmp_path: Path) -> None:
    manual = (ROOT / "docs/reference/swarm.md").read_text()
    site, commands = re.findall(r"^((?:# site\.yml|lb\(\)).*?)```", manual, re.DOTALL | re.MULTILINE)
    authority = trustme.CA()
    certificate = authority.issue_cert("shop.example.com")
    files = {
        "site.yml": site.replace("      LB_URL", "      SSL_CERT_FILE: /run/secrets/cert.pem\n      LB_URL"),
        "lb.toml": "replicas = 1",
        "shop.env": "WORD=sesame",
        "cert.pem": (certificate.cert_chain_pems[0].bytes() + authority.cert_pem.bytes()).decode(),
        "key.pem": certificate.private_key_pem.bytes().decode(),
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    with deploy_stack(engines, SERVER, tmp_path / "site.yml"):
        wait_for_healthy_container(engines)
        environment = {**os.environ, "DOCKER_HOST": engines.nodes[engines.manager]}
        subprocess.run(["sh", "-ec", commands.replace("lb_lb", f"{STACK}_lb")], env=environment, check=True)
        eventually(lambda: len(engines.services(STACK)) == 1, "one replica is left", WAIT_TIMEOUT_SECONDS)
        replica = engines.docker("service", "inspect", *engines.services(STACK))
        assert "WORD=sesame" in replica
        assert "MODE=production" in replica
