"""Several Docker Engines on one machine that are one Swarm, and a load balancer on their overlay network."""

import ctypes
import json
import os
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar

from tests.support.harness import HttpResponse, LoadBalancer, eventually

T = TypeVar("T")

IMAGE = "python:3.15-slim"
"""The image that all nodes have."""

REPLICA = Path(__file__).parents[2] / "replicas" / "released.py"
WAIT_TIMEOUT_SECONDS = 120.0
"""Seconds after which a wait fails. Several engines on one busy machine are slow."""

MAX_UPDATE_ATTEMPTS = 3

CLONE_NEWNET = 0x40000000

LIBC = ctypes.CDLL(None, use_errno=True)


def enter_network(pid: int) -> None:
    """Move this thread into the network namespace of a process."""
    with open(f"/proc/{pid}/ns/net") as namespace:
        if LIBC.setns(namespace.fileno(), CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), "setns")


@dataclass(frozen=True)
class SwarmCluster:
    """The engines.

    Args:
        script: Makes and breaks nodes; `tools/ci/swarm` lists its commands.
        nodes: The socket of each node by its name. The first is a manager.
    """

    script: str
    nodes: dict[str, str]

    @classmethod
    def find(cls, script: str) -> Self:
        """Return the nodes that are up."""
        listing = subprocess.run([script, "sockets"], capture_output=True, text=True, timeout=60).stdout
        rows = [line.split() for line in listing.splitlines()]
        return cls(script, {name: socket for name, role, _, socket in rows if role != "down"})

    @property
    def manager(self) -> str:
        """The name of the manager."""
        return next(iter(self.nodes))

    def run(self, *args: str, env: Mapping[str, str] | None = None) -> None:
        """Run the script."""
        environment = {**os.environ, **(env or {})}
        subprocess.run([self.script, *args], check=True, capture_output=True, timeout=120, env=environment)

    def docker(
        self, *args: str, node: str = "", stdin: str | None = None, env: Mapping[str, str] | None = None
    ) -> str:
        """Run a docker command on a node, by default on the manager, and return its output."""
        command = ["docker", "--host", self.nodes[node or self.manager], *args]
        done = subprocess.run(
            command,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=90,
            env={**os.environ, **(env or {})},
        )
        assert done.returncode == 0, f"docker {' '.join(args)}: {done.stderr}"
        return done.stdout.strip()

    def update_node(self, *args: str) -> None:
        """Run `docker node update`.

        That command reads the node, and writes it back with the version that it has read. The Swarm refuses
        the write if it has recorded a status of the node in between, and expects the client to start over.
        """
        for _ in range(MAX_UPDATE_ATTEMPTS - 1):
            with suppress(AssertionError):
                self.docker("node", "update", *args)
                return
        self.docker("node", "update", *args)

    def services(self, fleet: str) -> dict[str, str]:
        """Return the name and the id of each service of a fleet."""
        listing = self.docker(
            *("service", "ls", "--filter", f"label=loadbalancer.fleet={fleet}"),
            *("--format", "{{.Name}} {{.ID}}"),
        )
        return dict(line.split() for line in listing.splitlines())

    def task_nodes(self, fleet: str) -> dict[str, str]:
        """Return the node of the running task of each service."""
        places = {}
        for name in self.services(fleet):
            tasks = self.docker(
                *("service", "ps", name, "--filter", "desired-state=running", "--format", "{{.Node}}")
            )
            places[name] = tasks
        return places

    def node_labels(self, node: str) -> dict[str, str]:
        return json.loads(self.docker("node", "inspect", node, "--format", "{{json .Spec.Labels}}")) or {}

    def list_volume_records(self, fleet: str) -> list[str]:
        """Return the configs that say on which node the volumes with a fleet's name are."""
        listing = self.docker(
            "config", "ls", "--filter=label=loadbalancer.volume", "--format={{.Name}} {{.Labels}}"
        )
        return [line.split()[0] for line in listing.splitlines() if fleet in line]

    def state(self, node: str) -> str:
        """Return what the manager says of a node: `ready` or `down`."""
        return self.docker("node", "inspect", node, "--format", "{{.Status.State}}")

    def wait_until(self, node: str, state: str) -> None:
        """Wait until the manager says something of a node."""
        eventually(lambda: self.state(node) == state, f"{node} is {state}", WAIT_TIMEOUT_SECONDS)


@contextmanager
def promote(engines: SwarmCluster, node: str) -> Iterator[None]:
    """Make a node a manager for the duration of the block, unless it is one already."""

    def is_manager() -> bool:
        return engines.docker("info", "--format", "{{.Swarm.ControlAvailable}}", node=node) == "true"

    def responds(manager: str) -> bool:
        with suppress(AssertionError):
            return bool(engines.docker("node", "ls", "--quiet", node=manager))
        return False

    if is_manager():
        yield
        return
    engines.docker("node", "promote", node)
    try:
        eventually(lambda: responds(node), f"{node} is a manager", WAIT_TIMEOUT_SECONDS)
        yield
    finally:
        engines.docker("node", "demote", node)
        eventually(
            lambda: not is_manager() and responds(engines.manager) and engines.state(node) == "ready",
            f"{node} is a worker again",
            WAIT_TIMEOUT_SECONDS,
        )


@dataclass
class OverlayNetwork:
    """An overlay network with a container on it, whose network namespace a load balancer shares."""

    engines: SwarmCluster
    name: str = field(default_factory=lambda: f"lbtest-{uuid.uuid4().hex[:8]}")

    def __enter__(self) -> Self:
        docker = self.engines.docker
        docker("network", "create", "--driver", "overlay", "--attachable", self.name)
        docker("config", "create", self.name, "-", stdin=REPLICA.read_text())
        container = docker(
            *("run", "--detach", "--init", "--name", self.name, "--network", self.name),
            *(IMAGE, "sleep", "infinity"),
        )
        self.pid = host_pid(container)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        docker = self.engines.docker
        left = docker("service", "ls", "--quiet", "--filter", f"label=loadbalancer.fleet={self.name}").split()
        if left:
            docker("service", "rm", *left)
        configs = docker(
            "config", "ls", "--quiet", "--filter", f"label=loadbalancer.fleet={self.name}"
        ).split()
        documents = docker(
            "config", "ls", "--quiet", "--filter", f"name=loadbalancer-{self.name}"
        ).split()  # also those of its further services
        records = self.engines.list_volume_records(self.name)
        if configs or documents or records:
            docker("config", "rm", *{*configs, *documents, *records})
        docker("rm", "--force", self.name)
        for node in self.engines.nodes:
            for label in self.engines.node_labels(node):
                if self.name in label:
                    self.engines.update_node("--label-rm", label, node)
        if tags := docker(
            "images", "--format", "{{.Repository}}:{{.Tag}}", f"loadbalancer-kept:{self.name}*"
        ):
            docker("rmi", "--force", *tags.split())

        # The manager frees a removed network's subnet at once, although a container may still be stopping on
        # it. The next test's network would get that subnet, and the node would refuse it.
        eventually(
            lambda: not docker("ps", "--quiet", "--filter", f"network={self.name}"),
            "the manager's containers have left the network",
            WAIT_TIMEOUT_SECONDS,
        )

        def removed() -> bool:
            try:
                docker("network", "rm", self.name)
            except AssertionError:
                return self.name not in docker("network", "ls")  # It goes with its last task.
            return True

        eventually(removed, "the network is free", WAIT_TIMEOUT_SECONDS)
        docker("config", "rm", self.name)
        assert error is not None or (left, configs) == ([], []), "services or configs were left behind"


def host_pid(container: str) -> int:
    """Find a process of a container of any node, by its control group."""
    for group in Path("/proc").glob("[0-9]*/cgroup"):
        try:
            if container in group.read_text():
                return int(group.parent.name)
        except OSError:
            continue  # the process has ended
    raise LookupError(container)


class SwarmLoadBalancer(LoadBalancer):
    """A load balancer whose replicas are services of a Swarm. It runs in the network of an anchor.

    Args:
        replicas: The number of replicas, or None for a load balancer without a service.
        node: The manager whose engine it uses; by default, the first.
        command: The command of the replicas; by default, they run `REPLICA` from a config.
    """

    wait_timeout = WAIT_TIMEOUT_SECONDS

    def __init__(
        self,
        anchor: OverlayNetwork,
        *options: str,
        replicas: int | None = 3,
        node: str = "",
        command: str = "",
    ) -> None:
        config = () if command else ("--swarm-config", f"{anchor.name}:/replica.py")
        service = (
            *("--network", anchor.name, "--image", IMAGE),
            *(*config, "--command", command or "python /replica.py"),
            *("--env", "HOST=0.0.0.0", "--start-timeout", "60", "--connect-timeout", "5"),
            *("--drain-timeout", "1", "--stop-timeout", "5", "--heartbeat-timeout", "5"),
        )
        super().__init__(
            *("--backend", "swarm", "--fleet", anchor.name),
            *(("--empty",) if replicas is None else service),
            *options,
            replicas=replicas,
        )
        self.anchor = anchor
        host = f"DOCKER_HOST={anchor.engines.nodes[node or anchor.engines.manager]}"
        self.wrap("nsenter", f"--net=/proc/{anchor.pid}/ns/net", "env", host)
        self._threads = ThreadPoolExecutor(8, initializer=enter_network, initargs=(anchor.pid,))

    def call(
        self, method: str, path: str, body: Any = None, headers: Mapping[str, str] | None = None
    ) -> HttpResponse:
        """Send a request to the load balancer from within its network."""
        return self.run_in_network(lambda: super(SwarmLoadBalancer, self).call(method, path, body, headers))

    def run_in_network(self, work: Callable[[], T]) -> T:
        """Do something in a thread in the network of the load balancer."""
        return self._threads.submit(work).result()


class LoadGenerator:
    """Sends requests from several threads during a `with` block, and keeps those that fail."""

    def __init__(self, lb: SwarmLoadBalancer, clients: int = 4) -> None:
        self._lb = lb
        self._clients = clients
        self._stop = threading.Event()
        self.sent = 0
        self.failures: list[tuple[float, str]] = []
        """When each of them was sent, and how it failed."""

    def __enter__(self) -> Self:
        self._threads = [threading.Thread(target=self._send) for _ in range(self._clients)]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _send(self) -> None:
        while not self._stop.wait(0.01):
            started_at = time.monotonic()
            try:
                answer = self._lb.call("GET", "/home")
                failure = "" if answer.status == 200 else f"{answer.status} {answer.body!r}"
            except OSError as error:
                failure = repr(error)
            self.sent += 1
            if failure:
                self.failures.append((started_at, failure))
