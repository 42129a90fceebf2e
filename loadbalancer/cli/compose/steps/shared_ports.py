"""Lets Compose projects share ports 80 and 443 of a server that `setup` has prepared.

The project's load balancer publishes a port on loopback. The server's load balancer terminates TLS, and has a
service with that port as its `upstream`. Deployments and middleware stay with the project.
If the project has its own proxy, which may serve files or check passwords, that proxy is the upstream.

The port is fixed. A container's address and a port that Docker chooses would both change at a restart, when
no `up` runs to register them again.
"""

import os
import sys
import zlib
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from urllib.parse import urlsplit

from loadbalancer.api.commands import Command
from loadbalancer.api.defaults import COMPOSE_PROJECT_PREFIX
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.address import SERVER_FOLDER, SERVER_SOCKET, SSH_SCHEME
from loadbalancer.cli.client import waiting
from loadbalancer.cli.client.admin_client import AdminClient, Fields
from loadbalancer.cli.client.containers import DEFAULT_ENGINE_SOCKET, run_docker
from loadbalancer.cli.client.ssh import SshDestination
from loadbalancer.cli.compose.checks.access import list_protected_paths
from loadbalancer.cli.compose.checks.host_ports import list_published_ports
from loadbalancer.cli.compose.reading.definitions import PRIVATE_NETWORKS
from loadbalancer.cli.compose.reading.model import ProjectRefusedError
from loadbalancer.cli.compose.reading.plan import Plan, WebPlan, to_valid_name
from loadbalancer.cli.compose.reading.settings import EXTENSION
from loadbalancer.cli.errors import CommandError, DetachedError
from loadbalancer.cli.follow.certificates import order_again
from loadbalancer.cli.follow.change_progress import follow_changes
from loadbalancer.cli.follow.verdict import judge_result
from loadbalancer.cli.output.consent import Consent
from loadbalancer.cli.server.plan import ServerFacts
from loadbalancer.cli.server.shell import ServerShell
from loadbalancer.config.raw_options import RawOptions
from loadbalancer.migrations.releases import is_upgradable, saves_earlier_format
from loadbalancer.net.hostnames import is_loopback

PORT_LABEL = "loadbalancer.compose.upstream-port"
"""`FLEET:PORT`, on a load balancer's container. It reserves the port even while the container is stopped.
The port is 0 if the project's own proxy is the upstream.
"""

PORTS = range(20000, 30000)
"""These lie below the ephemeral ports. A port that Docker chose would change at each restart."""

UPSTREAM_TIMEOUT_SECONDS = 120.0

_LISTENER_KEY_PREFIXES = ("acme_", "tls_", "http3", "http_port", "port", "proxy_protocol")
"""The global options of the public port, which now belongs to the server."""

_COPIED_KEYS = ("host", "path", "redirect_host", "upstream_protocol")

_UPSTREAM_OPTIONS = {
    # The project's load balancer queues, buffers and times out by the project's own settings.
    "buffering": "off",
    "response_timeout": 86400,
    # There is no other upstream to turn to, so neither errors nor slowness should take this one out.
    "eject_after": 0,
    "heartbeat_timeout": 30,
    # No route matches this host, so a heartbeat neither wakes the application nor waits for a deployment.
    "heartbeat_host": "heartbeat.invalid",
}


@dataclass(frozen=True)
class Server:
    """An installation from `setup`, and the address of its admin API."""

    url: str
    facts: ServerFacts

    @property
    def has_https(self) -> bool:
        return any(self.facts.options.get(key) for key in ("acme-email", "tls-cert", "tls-local"))

    @contextmanager
    def connect(self, failure: str) -> Iterator[AdminClient]:
        """Yield a client. The message of an error in the block starts with `failure`."""
        token = str(self.facts.raw.admin_token or "") or os.environ.get("LB_ADMIN_TOKEN")
        try:
            with AdminClient(self.url, token) as client:
                # A project can be upgraded before the server whose ports it shares.
                yield client.for_any_release() if is_upgradable(self.facts.release) else client
        except CommandError as error:
            raise CommandError(f"{failure}: {error.message}", code=error.code) from None


def find_server() -> Server | None:
    """Return the installation on the Docker Engine's machine, if it has one."""
    endpoint = urlsplit(run_docker("context", "inspect", "--format={{.Endpoints.docker.Host}}"))
    is_local = os.path.realpath(endpoint.path) == os.path.realpath(DEFAULT_ENGINE_SOCKET)
    if endpoint.scheme == "ssh":
        destination = SshDestination.parse(endpoint.netloc)
        server = Server(f"{SSH_SCHEME}{destination}", ServerShell(destination).inspect())
    elif is_local and os.path.isdir(SERVER_FOLDER):
        server = Server(f"unix:{SERVER_SOCKET}", ServerShell(None).inspect())
    else:
        return None
    return server if server.facts.release else None


class SharedPorts:
    """The services that one Compose project has on the server. Without a server, nothing happens."""

    def __init__(self, project: str, consent: Consent) -> None:
        self._consent = consent
        self._owner = f"{COMPOSE_PROJECT_PREFIX}{project}"[:63]
        self._ports: dict[str, int] = {}
        """The loopback port of each fleet that `adapt` has put behind the server."""

    @cached_property
    def _server(self) -> Server | None:
        return find_server()

    def adapt(self, plan: Plan) -> Plan:
        """Return the plan with each web service that has a host behind the server. This changes nothing.

        Raises:
            CommandError: The server is unreachable, or would refuse the host.
        """
        for web in filter(wants_shared_ports, plan.webs):
            proxy_port = find_proxy_port(plan)
            if (plan.proxies and proxy_port is None) or self._server is None:
                break
            if web.fleet not in self._ports:
                port = proxy_port or self._find_port(self._server, web.fleet)
                self._check(self._server, plan, web, port)
                if proxy_port:
                    self._check_proxy_port(self._server, proxy_port)
                self._ports[web.fleet] = port
            plan = publish_on_loopback(plan, web, self._ports[web.fleet])
        return plan

    def describe(self, plan: Plan) -> Iterator[str]:
        """Yield the lines that the server adds to an adapted plan."""
        for web in filter(wants_shared_ports, plan.webs):
            if self._server is None:
                return

            name = web.web.service
            if port := self._ports.get(web.fleet):
                target = "the project's proxy at " if plan.proxies else ""
                yield (
                    f"{name}: the server's load balancer forwards its host over "
                    f"{'HTTPS' if self._server.has_https else 'plain HTTP'} to {target}127.0.0.1:{port}; "
                    "other machines cannot reach the service's own HTTP port"
                )
                if plan.proxies:
                    yield f"{name}: that proxy must pass Host, X-Forwarded-For and X-Forwarded-Proto on"
            else:
                yield (
                    f"{name}: the server's load balancer does not forward its host; for that, "
                    f"{plan.proxies[0]} must publish its plain HTTP port on loopback, as in 127.0.0.1:8080:80"
                )

    def update(self, web: WebPlan) -> None:
        """Register a web service that has just been deployed, or remove one that has given up its host."""
        if web.fleet not in self._ports or self._server is None:
            self.remove([web.fleet])
            return
        with self._server.connect(f"the server does not serve the host of {web.web.service}") as client:
            request = _build_request(self._server, [web], self._ports[web.fleet])
            update = partial(client.update_project, self._owner, request)
            applied = self._consent.send(
                lambda: update(check=True)["plan"]["notes"],
                lambda consent: update(check=False, consent=consent),
            )
            try:
                failures = follow_changes(applied, client, {})
            except KeyboardInterrupt:
                raise DetachedError(
                    "interrupted, but the change continues; to follow it, run `up` again"
                ) from None
            if failures:
                raise CommandError("\n".join(failures), code=ErrorCode.DEPLOYMENT_FAILED)

            name = _get_service_name(web.fleet)
            order_again(client, applied, [name])
            urls = ", ".join(_wait_for_upstream(client, name))
            judge_result(client, [name], success_messages={name: f"{web.web.service}: is public at {urls}"})

    def remove(self, fleets: Collection[str]) -> None:
        """Remove the services of these fleets from the server.

        Raises:
            CommandError: That has failed, and one of the fleets has a container behind the server.
        """
        try:
            if self._server is not None:
                with self._server.connect("cannot remove the project's host from the server") as client:
                    self._remove_services(client, {*map(_get_service_name, fleets)})
        except CommandError as error:
            if not _read_reserved_ports().keys().isdisjoint(fleets):
                raise
            print(f"warning: {error}; this matters only if the project has had a host", file=sys.stderr)

    def _remove_services(self, client: AdminClient, names: Collection[str]) -> None:
        for name, owner in client.list_services()["owners"].items():
            if owner["project"] == self._owner and name in names:
                self._remove_service(client, name)
                client.forget_service(name)
                print(f"{name}: removed from the server's load balancer", flush=True)

    def _remove_service(self, client: AdminClient, name: str) -> None:
        remove = partial(client.remove_services, self._owner, [name])
        removed = self._consent.send(
            lambda: remove(check=True)["plan"]["notes"], lambda consent: remove(consent=consent)
        )
        if removed["failures"]:
            raise CommandError("\n".join(removed["failures"]))

    def _find_port(self, server: Server, fleet: str) -> int:
        reserved = _read_reserved_ports()
        taken = {*reserved.values(), *self._ports.values(), *server.facts.used_ports}
        return reserved.get(fleet) or choose_port(fleet, taken)

    def _check_proxy_port(self, server: Server, port: int) -> None:
        """Refuse the port of a stopped project, whose requests would otherwise reach this one."""
        with server.connect(
            f"the project's proxy cannot have port {port}, and nothing was deployed"
        ) as client:
            for service in client.list_services()["services"]:
                if service["project"] == self._owner:
                    continue
                replicas = client.for_service(service["service"]).get_fleet()["replicas"]
                if any(replica["address"] == f"127.0.0.1:{port}" for replica in replicas):
                    raise CommandError(
                        f"the server already forwards {service['service']} to that port; publish another one",
                        code=ErrorCode.LISTEN_FAILED,
                    )

    def _check(self, server: Server, plan: Plan, web: WebPlan, port: int) -> None:
        name = _get_service_name(web.fleet)
        failure = f"the server cannot forward the host of {web.web.service}, and nothing was deployed"
        with server.connect(failure) as client:
            for service in client.list_services()["services"]:
                if service["service"] == name and service["project"] != self._owner:
                    raise CommandError(
                        f"it has another service named {name}; rename one of the two",
                        code=ErrorCode.SERVICE_IN_USE,
                    )

            # One web service may have a path of another, so the server must see them together.
            request = _build_request(server, filter(wants_shared_ports, plan.webs), port)
            client.update_project(self._owner, request, check=True)

        if web.settings.uses_https and not server.has_https:
            raise ProjectRefusedError(
                f"{EXTENSION} asks for HTTPS, but the server's load balancer serves only plain HTTP; run "
                f"`{Command('setup')}` for that server again, with --acme-email",
                code=ErrorCode.CONFLICTING_OPTIONS,
            )


def wants_shared_ports(web: WebPlan) -> bool:
    """Return whether a web service has a host, and has not chosen an HTTPS port of its own."""
    return bool(web.settings.raw.host) and web.settings.https_port == "443"


def find_proxy_port(plan: Plan) -> int | None:
    """Return the loopback port on which the project's own proxy takes plain HTTP, if that is unambiguous.

    A public port does not qualify, because the proxy could not tell the server from other clients.
    """
    published = [
        entry
        for name in plan.proxies
        for entry in plan.model["services"][name].get("ports", ())
        if entry.get("protocol", "tcp") == "tcp" and entry["target"] != 443
    ]
    candidates = [entry for entry in published if entry["target"] == 80] or published
    if len(candidates) != 1:
        return None
    fixed = list_published_ports({"ports": candidates})
    return next((port.number for port, address in fixed.items() if address == "127.0.0.1"), None)


def choose_port(fleet: str, taken: Collection[int]) -> int:
    """Return a free port. It depends on the fleet, so that projects that start at once rarely collide."""
    start = zlib.crc32(fleet.encode())
    for offset in range(len(PORTS)):
        port = PORTS[(start + offset) % len(PORTS)]
        if port not in taken:
            return port
    raise ProjectRefusedError(f"every port from {PORTS[0]} to {PORTS[-1]} is taken on the server; free one")


def publish_on_loopback(plan: Plan, web: WebPlan, port: int) -> Plan:
    """Return a plan in which other machines reach a web service's HTTP port only through the server.

    Docker relays the server's connections from a private address, so those must be trusted. It may do the
    same for a public port, whose clients could then claim any address.
    """
    service = plan.model["services"][web.web.service]
    ports = [
        entry
        for entry in service.get("ports", ())
        if entry["target"] != web.port or is_loopback(entry.get("host_ip", "0.0.0.0"))  # noqa: S104
    ]
    if web.port and not plan.proxies:
        ports.append({"host_ip": "127.0.0.1", "published": str(port), "target": web.port, "protocol": "tcp"})
    labels = {**service.get("labels", {}), PORT_LABEL: f"{web.fleet}:{0 if plan.proxies else port}"}
    services = {**plan.model["services"], web.web.service: {**service, "ports": ports, "labels": labels}}

    own = {
        key: value for key, value in web.settings.own.items() if not key.startswith(_LISTENER_KEY_PREFIXES)
    }
    own["trusted_proxies"] = (*PRIVATE_NETWORKS, *RawOptions(own).trusted_proxies)
    adapted = replace(web, settings=replace(web.settings, own=own))
    webs = tuple(adapted if other is web else other for other in plan.webs)
    return replace(plan, model={**plan.model, "services": services}, webs=webs)


def _build_request(server: Server, webs: Iterable[WebPlan], port: int) -> Fields:
    """Return the server's project for web services that are published on the loopback port `port`."""
    services: dict[str, Fields] = {}
    for web in webs:
        copied = {key: value for key, value in web.settings.options.items() if key in _COPIED_KEYS}
        options = {**copied, **_UPSTREAM_OPTIONS, "upstream": f"http://127.0.0.1:{port}"}
        service: dict[str, object] = {"options": options}

        # The controls stay with the project, but the server judges its neighbors by them.
        if not saves_earlier_format(server.facts.release):
            options["public"] = web.settings.raw.public
            service["protected_paths"] = list_protected_paths(web.settings.options)
        services[_get_service_name(web.fleet)] = service
    return {"file": EXTENSION, "services": services}


def _get_service_name(fleet: str) -> str:
    return to_valid_name(fleet, 32)


def _read_reserved_ports() -> dict[str, int]:
    template = f'{{{{.Label "{PORT_LABEL}"}}}}'
    labels = run_docker("ps", "--all", f"--filter=label={PORT_LABEL}", "--format", template).split()
    return {fleet: int(port) for fleet, _, port in (label.partition(":") for label in labels)}


def _wait_for_upstream(client: AdminClient, name: str) -> list[str]:
    """Wait until the server reaches the project, and return the URLs of its service.

    The server has not started this upstream. After a restart of the project, it reports the service as down
    until its next heartbeat, and not as starting.
    """
    for _ in waiting.poll(UPSTREAM_TIMEOUT_SECONDS):
        rows = client.get_status(retry_if=waiting.is_restarting)["services"]
        row = next((row for row in rows if row["service"] == name), None)
        if row is None or row["up"]:
            break

    if row is None:
        return []
    return row["urls"] or row["addresses"]
