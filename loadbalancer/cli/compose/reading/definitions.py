"""The Compose services that `up` adds to a project: the load balancer and the templates. No I/O.

The load balancer takes over the web service's DNS name. If the name led to the replicas, a proxy that
resolves it only once, as nginx does, would lose them at the first deployment. A container can stand in for
only one Compose service, so each web service gets its own load balancer.
"""

import copy
import hashlib
import json
import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Any

from loadbalancer.api.defaults import RELAYED_PORTS_VARIABLE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.state.copy import STATE_COPY_VARIABLE
from loadbalancer.cli.client.containers import (
    ADMIN_LISTEN,
    DEFAULT_ENGINE_SOCKET,
    SERVICE_LABEL,
    STATE_DIRECTORY,
)
from loadbalancer.cli.compose.reading import limits
from loadbalancer.cli.compose.reading import model as queries
from loadbalancer.cli.compose.reading.model import Model, ProjectRefusedError, Service
from loadbalancer.cli.compose.reading.plan import Plan, WebPlan
from loadbalancer.cli.compose.reading.settings import EXTENSION
from loadbalancer.config.container_template import COMPOSE_STOP_TIMEOUT_SECONDS, COMPOSE_VARIABLE
from loadbalancer.config.raw_options import RawOptions
from loadbalancer.config.stored_routes import get_routes
from loadbalancer.net.hostnames import is_loopback

DIGEST_LABEL = "loadbalancer.compose.digest"
"""The label with a hash of the load balancer's definition. Its container stays while this is unchanged."""

TEMPLATE_SUFFIX = "-loadbalancer-template"

PRIVATE_NETWORKS = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")
"""Docker takes the addresses of containers from these networks."""

MIN_STOP_GRACE_SECONDS = 600
"""The load balancer stops its replicas before it exits. A generous minimum keeps its definition the same when
their timeouts change.
"""

_ADDRESS_KEYS = ("ports", "expose", "labels", "container_name")
"""The keys that belong to the web service's address, and therefore move to the load balancer."""

_OWN_PATHS = (
    *("/bin", "/etc/ssl/certs", "/lib", "/opt/venv", "/run", "/tmp", "/usr/bin", "/usr/lib"),  # noqa: S108
    *("/usr/local/bin", "/usr/local/lib", DEFAULT_ENGINE_SOCKET, STATE_DIRECTORY),
)
"""What the load balancer needs in its container. A volume of the web service must not hide any of it."""

_SPARE_HTTP_PORT = 20080
"""The container port of the redirect to HTTPS, if the web service itself listens on port 80."""


def build_own_model(plan: Plan, web: WebPlan, image: str, engine_socket: str) -> Model:
    """Return the project with the load balancer in place of the web service.

    It has no `depends_on`, because Compose 2.26 recreates a service together with its migration.

    Args:
        engine_socket: The path of the Docker socket on the engine's machine.
    """
    name = web.web.service
    original = plan.model["services"][name]
    volume = get_state_volume(web.original_service)

    service = {key: original[key] for key in (*_ADDRESS_KEYS, "hostname", "networks") if key in original}
    if web.settings.uses_https:
        others = [port for port in original.get("ports", ()) if _stays_published(web, port["target"])]
        service["ports"] = [*list_https_ports(web), *others]

    # With `nocopy`, a new volume gets its files from the first replica's image.
    mounts: list[dict[str, Any]] = [
        {"type": "volume", "target": target, "volume": {"nocopy": True}}
        for target in web.web.anonymous_volumes
        if can_hold_volume(target)
    ]

    service |= {
        "image": image,
        "pull_policy": "never",
        "environment": {
            variable: value.replace("$", "$$") for variable, value in build_environment(plan, web).items()
        },
        "volumes": [f"{engine_socket}:{DEFAULT_ENGINE_SOCKET}", f"{volume}:{STATE_DIRECTORY}", *mounts],
        "security_opt": ["label=disable"],  # SELinux would deny access to the engine's socket.
        "restart": "always" if original.get("restart") == "always" else "unless-stopped",
        "stop_grace_period": f"{compute_stop_grace(web)}s",
        "sysctls": {"net.ipv4.ip_unprivileged_port_start": "0"},
        "logging": {"driver": "json-file", "options": {"max-size": "10m", "max-file": "3"}},
    }

    networks = [plan.model["networks"][network] for network in sorted(original.get("networks", ()))]
    digest = hashlib.sha256(json.dumps([service, networks], sort_keys=True).encode()).hexdigest()
    service["labels"] = {**original.get("labels", {}), SERVICE_LABEL: web.web.name, DIGEST_LABEL: digest}

    return {
        **_with_services(plan.model, {name: service}),
        "volumes": {**plan.model.get("volumes", {}), volume: {}},
    }


def attach_volumes(own_model: Model, web: str, volumes: Mapping[str, str]) -> Model:
    """Return a copy in which the load balancer mounts the existing anonymous `volumes`, by mount point.

    Its digest omits their names, because a new volume has none yet.
    """
    model = copy.deepcopy(own_model)
    for mount in model["services"][web]["volumes"]:
        if isinstance(mount, dict) and (source := volumes.get(mount["target"])):
            mount["source"] = source
            model["volumes"][source] = {"name": source, "external": True}
    return model


def can_hold_volume(target: str) -> bool:
    """Return whether the load balancer's container can mount the web service's anonymous volume at `target`.
    Compose passes such a volume on to the container that replaces the load balancer.
    """
    return not any(PurePosixPath(path).is_relative_to(target) for path in _OWN_PATHS)


def get_state_volume(web: str) -> str:
    """Return the name in Compose of the volume with a load balancer's certificates and logs."""
    return f"loadbalancer-{web}"


def build_environment(plan: Plan, web: WebPlan) -> dict[str, str]:
    """Return the variables of the load balancer's container."""
    options: dict[str, Any] = {
        "empty": True,
        "fleet": web.fleet,
        "port": web.port or 80,
        "admin_listen": ADMIN_LISTEN,
        "admin_paths": "none",
    }

    if "port" in web.settings.own and not web.settings.uses_https:
        raise ProjectRefusedError(
            f"{EXTENSION}.port: applies only to HTTPS; publish the port in the Compose service",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )

    if is_behind_proxy(plan, web) and "trusted_proxies" not in web.settings.own:
        _check_default_trust(web)
        options["trusted_proxies"] = PRIVATE_NETWORKS

    options |= web.settings.own
    if web.settings.uses_https:
        options |= {"port": web.settings.https_port, "http_port": _get_redirect_port(web)}

    variables = {
        f"LB_{name.upper()}": _format_value(value) for name, value in options.items() if value is not None
    }
    variables |= {COMPOSE_VARIABLE: "1", STATE_COPY_VARIABLE: "1"}
    if relayed := list_relayed_ports(web):
        variables[RELAYED_PORTS_VARIABLE] = " ".join(map(str, relayed))
    return variables


def _check_default_trust(web: WebPlan) -> None:
    """Refuse `allow` behind an unknown proxy, which may pass on a visitor's own `X-Forwarded-For`."""
    options = web.settings.options
    if any(table.get("allow") for table in (options, *get_routes(options).values())):
        raise ProjectRefusedError(
            f"{EXTENSION}: allow needs trusted-proxies, or a visitor could claim any address; make the proxy "
            "in front replace X-Forwarded-For (in nginx, `proxy_set_header X-Forwarded-For $remote_addr;`), "
            f"and then add `trusted-proxies: {json.dumps(PRIVATE_NETWORKS)}`; if there is no proxy, add "
            "`trusted-proxies: []`",
            code=ErrorCode.MISSING_OPTION,
        )


def list_relayed_ports(web: WebPlan) -> list[int]:
    """Return the ports that the load balancer passes on to a replica. With HTTPS, they include the HTTP port,
    which the project's other services still use.
    """
    if not web.settings.uses_https:
        return [*web.other_ports]
    own = (web.settings.https_port, _get_redirect_port(web))
    return [port for port in (web.port, *web.other_ports) if port and str(port) not in own]


def _stays_published(web: WebPlan, port: int) -> bool:
    """Return whether a load balancer with HTTPS publishes a port of the web service."""
    return port != web.port and port in list_relayed_ports(web)


def _get_redirect_port(web: WebPlan) -> str:
    """Return the container port that redirects to HTTPS."""
    published = web.settings.http_port
    return str(_SPARE_HTTP_PORT) if published == str(web.port) == "80" else published


def _format_value(value: object) -> str:
    if isinstance(value, list | tuple):
        return "\n".join(map(str, value))
    return str(value).lower() if isinstance(value, bool) else str(value)


def is_behind_proxy(plan: Plan, web: WebPlan) -> bool:
    """Return whether the project has a proxy, or other machines can reach the service only through one."""
    ports = plan.model["services"][web.web.service].get("ports", ())
    is_local = all(is_loopback(port.get("host_ip", "0.0.0.0")) for port in ports)  # noqa: S104
    return not web.settings.uses_https and (bool(plan.proxies) or is_local)


def list_https_ports(web: WebPlan) -> list[str]:
    """Return what a load balancer with HTTPS publishes instead of the web service's HTTP port."""
    https, http = web.settings.https_port, web.settings.http_port
    return [
        f"{https}:{https}",
        *([f"{https}:{https}/udp"] if web.settings.uses_http3 else []),
        *([f"{http}:{_get_redirect_port(web)}"] if http != "0" else []),
    ]


def check_https_ports(plan: Plan, web: WebPlan) -> None:
    """Refuse HTTPS if another service has one of its ports, before the web service stops for nothing."""
    needed = {port.partition(":")[0] for port in list_https_ports(web)} if web.settings.uses_https else set()
    for name, service in plan.model["services"].items():
        taken = needed & {str(port.get("published")) for port in service.get("ports", ())}
        if taken and name != web.web.service:
            raise limits.make_refusal(
                name, "ports", f"has {min(taken)}, which HTTPS in {EXTENSION} needs; remove one of the two"
            )


def compute_stop_grace(web: WebPlan) -> int:
    """Return the seconds that the load balancer may need to drain and stop its replicas."""
    timeouts = [process.raw.stop_timeout for process in web.processes]
    drain_timeout = web.web.raw.drain_timeout
    timeouts.append(10 if drain_timeout is None else drain_timeout)

    needed = 30
    for timeout in timeouts:
        with suppress(TypeError, ValueError, OverflowError):  # The validation of the options reports this.
            needed += math.ceil(float(timeout))
    return max(MIN_STOP_GRACE_SECONDS, needed)


def build_template_model(plan: Plan, web: WebPlan) -> Model:
    """Return the project with a copy of the web service and of each worker, under `TEMPLATE_SUFFIX`."""
    templates = {}
    for process in web.processes:
        original = plan.model["services"][process.service]
        moved = _ADDRESS_KEYS if process is web.web else ("container_name",)
        dropped = (*moved, "depends_on", "build", "scale")
        template = {key: value for key, value in original.items() if key not in dropped}
        template["image"] = queries.get_image(plan.model, process.service)
        template["pull_policy"] = "never"
        template["deploy"] = {**(original.get("deploy") or {}), "replicas": 1}
        # A name resolves without a link, and whether Compose adds one depends on what runs at the moment.
        template["links"] = [*_select_aliasing_links(original.get("links", ()))]

        # Only the template tells the load balancer whether the user has chosen Compose's default timeout.
        given = (
            web.settings.options if process is web.web else web.settings.processes.get(process.service, {})
        )
        if RawOptions(given).stop_timeout == COMPOSE_STOP_TIMEOUT_SECONDS:
            template.setdefault("stop_grace_period", f"{COMPOSE_STOP_TIMEOUT_SECONDS}s")

        templates[process.service + TEMPLATE_SUFFIX] = template
    return _with_services(plan.model, templates)


def _select_aliasing_links(links: Iterable[str]) -> Iterable[str]:
    return (link for link in links if len({*link.split(":")}) > 1)


def list_referenced_services(plan: Plan, web: WebPlan) -> set[str]:
    """Return the services of Compose whose containers the templates name, as with `volumes_from`."""
    names = set()
    for process in web.processes:
        service = plan.model["services"][process.service]
        entries = (*_select_aliasing_links(service.get("links", ())), *service.get("volumes_from", ()))
        names |= {entry.partition(":")[0] for entry in entries}
        names |= {(service.get(key) or "").removeprefix("service:") for key in ("ipc", "pid")}
    return names.intersection(plan.before)


def _with_services(model: Model, services: dict[str, Service]) -> Model:
    return {**model, "services": {**model["services"], **services}}
