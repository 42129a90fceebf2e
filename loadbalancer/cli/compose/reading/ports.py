"""Finds the HTTP port of a web service, and the other ports that the load balancer relays. No I/O."""

import json
import re
from collections.abc import Iterable, Iterator, Sequence

from loadbalancer.api.commands import Command
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.compose.reading import limits
from loadbalancer.cli.compose.reading.model import Model, ProjectRefusedError, Service
from loadbalancer.cli.compose.reading.settings import EXTENSION, WebSettings

MAX_RELAYED_PORTS = 256

_NOT_PLAIN_HTTP = frozenset({21, 22, 25, 53, 110, 143, 389, 443, 465, 587, 636, 993, 995, 1883, 2222, 8443})
"""The usual ports of FTP, SSH, mail, DNS, LDAP, MQTT and HTTPS."""

_DATABASE_PORTS = frozenset({1433, 1521, 3306, 4222, 5432, 5672, 6379, 6432, 9042, 11211, 26257, 27017})
"""The usual ports of databases, caches and brokers, none of which speaks HTTP there."""

_TRAEFIK_PORT_LABEL = re.compile(r"traefik\.http\.services\.[^.]+\.loadbalancer\.server\.port")
_TRAEFIK_ANY_PORT_LABEL = re.compile(r"traefik\.(http|tcp)\.services\.[^.]+\.loadbalancer\.server\.port")
_TCP_PORTS = re.compile(r"(\d{1,5})(?:-(\d{1,5}))?(?:/tcp)?")
_HOST_SUFFIX = re.compile(r"(HOST|HOSTNAME|ADDR|ADDRESS|SERVER)$")


def choose_http_port(
    name: str, service: Service, settings: WebSettings, image_ports: Sequence[str] | None
) -> int | None:
    """Return the port on which a web service speaks HTTP, or None if only its missing image can tell.

    Raises:
        ProjectRefusedError: The port is ambiguous or is that of a database, or the service has one that is
            not TCP.
    """
    declared = _read_declared_ports(name, service)

    if (given := settings.raw.replica_port) is not None:
        if not str(given).isdecimal():
            raise ProjectRefusedError(
                f"{EXTENSION}.replica-port: must be a number", code=ErrorCode.INVALID_OPTION
            )
        return int(given)

    routed = _read_label_ports(service, _TRAEFIK_PORT_LABEL)
    sources = [*declared.items(), ("labels", routed), ("expose", _parse_tcp_ports(image_ports or ()))]

    # A management port is the site's port only if the service has no other.
    management = _parse_tcp_ports([str(settings.raw.heartbeat_port)]) - routed
    if image_ports is None or any(
        ports - management - _NOT_PLAIN_HTTP - _DATABASE_PORTS for _, ports in sources
    ):
        sources = [(key, ports - management) for key, ports in sources]

    for key, ports in sources:
        candidates = ports & routed or ports - _NOT_PLAIN_HTTP
        if candidates and candidates <= _DATABASE_PORTS:
            raise _make_database_refusal(name, min(candidates))
        if len(candidates) == 1:
            return min(candidates)
        if candidates:
            found = ", ".join(map(str, sorted(candidates)[:5]))
            raise limits.make_refusal(
                name, key, f"any of {found} may be the HTTP port; name it with replica-port in {EXTENSION}"
            )

    if image_ports is None:
        return None
    if len(unusual := {port for _, ports in sources for port in ports}) == 1:
        return min(unusual)
    raise limits.make_refusal(name, "expose", "has no HTTP port, and the image exposes none; add it there")


def _make_database_refusal(name: str, port: int) -> ProjectRefusedError:
    """People type `up db` as they would for Compose. The database would be stopped for the whole
    `start-timeout`, while the load balancer waits for an HTTP response.
    """
    return ProjectRefusedError(
        f"{name} listens on {port}, as a database does, but `up` takes the name of a service that speaks "
        f"HTTP. A bare `up` updates {name} too, and so does: docker compose up --detach --no-deps {name}\n"
        f"If {name} does speak HTTP there, set replica-port in its {EXTENSION}. If an earlier `up` has "
        f"remembered it, run: {Command('down', [name])}",
        code=ErrorCode.INVALID_PARAMETER,
    )


def list_other_ports(
    model: Model, name: str, http_port: int | None, image_ports: Sequence[str]
) -> tuple[int, ...]:
    """Return the other TCP ports that a web service publishes or exposes, or that any service names."""
    service = model["services"][name]
    ports = _parse_tcp_ports(image_ports).union(*_read_declared_ports(name, service).values())
    ports |= _read_label_ports(service, _TRAEFIK_ANY_PORT_LABEL)
    hostnames = {*list_hostnames(model, name), f"{model['name']}-{name}-1"}
    for client in model["services"].values():
        ports |= _parse_tcp_ports(_find_named_ports(client, hostnames))
    if len(ports) > MAX_RELAYED_PORTS:
        raise limits.make_refusal(
            name, "ports", f"has {len(ports)} ports, but the load balancer relays at most {MAX_RELAYED_PORTS}"
        )
    return tuple(sorted(port for port in ports if port != http_port))


def _read_declared_ports(name: str, service: Service) -> dict[str, set[int]]:
    """Return the container ports in `ports` and in `expose`, by key."""
    declared = {
        "ports": [f"{port['target']}/{port.get('protocol', 'tcp')}" for port in service.get("ports", ())],
        "expose": [*map(str, service.get("expose", ()))],
    }
    for key, entries in declared.items():
        for entry in entries:
            if not _TCP_PORTS.fullmatch(entry):
                raise limits.make_refusal(name, key, f"has {entry}, but the load balancer forwards only TCP")
    return {key: _parse_tcp_ports(entries) for key, entries in declared.items()}


def _read_label_ports(service: Service, pattern: re.Pattern[str]) -> set[int]:
    labels = service.get("labels", {})
    return _parse_tcp_ports(value for label, value in labels.items() if pattern.fullmatch(label))


def _parse_tcp_ports(entries: Iterable[str]) -> set[int]:
    """Return the ports in entries such as `80`, `80/tcp` and `80-89`. Other entries are skipped."""
    ports: set[int] = set()
    for match in filter(None, map(_TCP_PORTS.fullmatch, entries)):
        ports.update(range(int(match[1]), int(match[2] or match[1]) + 1))
    return {port for port in ports if 0 < port <= 65535}


def list_hostnames(model: Model, name: str) -> set[str]:
    """Return the names that the project's files give to a service."""
    service = model["services"][name]
    names = {name, service.get("container_name", name), service.get("hostname", name)}
    for attachment in filter(None, service.get("networks", {}).values()):
        names.update(attachment.get("aliases", ()))
    links = (link.partition(":") for other in model["services"].values() for link in other.get("links", ()))
    return names | {alias for target, _, alias in links if target == name and alias}


def _find_named_ports(client: Service, hostnames: set[str]) -> Iterator[str]:
    """Yield the ports that a service's settings name as `HOST:PORT`, or as `X_HOST` with `X_PORT`."""
    environment = client.get("environment") or {}
    settings = [environment, *(client.get(key) for key in ("command", "entrypoint", "healthcheck", "labels"))]
    text = json.dumps(settings).replace("\\n", " ")
    # In `postgres://web:1234@db`, the number is a password.
    yield from re.findall(rf"(?<![\w.-])(?:{'|'.join(map(re.escape, hostnames))}):(\d+)(?![\w.@])", text)
    for variable, value in environment.items():
        if value in hostnames:
            yield str(environment.get(_HOST_SUFFIX.sub("PORT", variable)))
