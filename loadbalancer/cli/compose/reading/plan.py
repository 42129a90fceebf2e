"""Decides what `up` does with a Compose project. No I/O.

A single web replica with a writable volume stops before its replacement starts, because the Compose file was
written for one container at a time. All new requests then wait for the drain, so a deployment waits no longer
for slow requests than Compose would.
"""

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from posixpath import normpath
from typing import Any

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.cli.compose.reading import limits, ports
from loadbalancer.cli.compose.reading import model as queries
from loadbalancer.cli.compose.reading.model import Model, Service
from loadbalancer.cli.compose.reading.selection import Webs, suggest_workers
from loadbalancer.cli.compose.reading.settings import Table, WebSettings, read_settings
from loadbalancer.config.raw_options import RawOptions
from loadbalancer.config.service_spec import WEB

START_TIMEOUT_SECONDS = 300
"""Many images run their migrations when they start. A queued request waits just as long."""

RESPONSE_TIMEOUT_SECONDS = 3600
"""Under plain Compose, nothing limits the time that a response takes."""

MIN_DRAIN_SECONDS = 10

_WEB_DEFAULTS = {
    "response_timeout": RESPONSE_TIMEOUT_SECONDS,
    "start_timeout": START_TIMEOUT_SECONDS,
    "wake_timeout": START_TIMEOUT_SECONDS,
    "queue_timeout": START_TIMEOUT_SECONDS,
    "heartbeat_interval": 5,
    "heartbeat_timeout": 30,
}

_STARTED = {"condition": "service_started", "required": True}


@dataclass(frozen=True)
class ImageDefaults:
    """What an image declares with `EXPOSE` and `VOLUME`."""

    ports: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()


@dataclass(frozen=True)
class ProcessPlan:
    """How a Compose service runs as the web process or as a process type.

    Args:
        service: The name in Compose.
        name: The name in the load balancer.
        options: The table, without the container template.
        reason: Why the update order is `stop-first`, if the user has not chosen it.
        anonymous_volumes: Their mount points.
        scaled_to: The replica count that stays in effect instead of the configured one, as after `scale`.
        is_order_chosen: Whether the user has set the update order.
    """

    service: str
    name: str
    options: Table = field(repr=False)
    reason: str
    anonymous_volumes: tuple[str, ...]
    scaled_to: int | None = None
    is_order_chosen: bool = False

    @property
    def raw(self) -> RawOptions:
        return RawOptions(self.options)

    @property
    def count(self) -> int:
        """The number of replicas after the deployment. The options must have been validated."""
        return int(float(self.raw.replicas)) if self.scaled_to is None else self.scaled_to


@dataclass(frozen=True)
class WebPlan:
    """One load balancer, and what it runs.

    Args:
        port: The port on which the web service listens, or None until its image is there to tell.
        original_service: The service's name at its first `up`. The fleet and its state keep that name.
        other_ports: Its other TCP ports.
    """

    fleet: str
    web: ProcessPlan
    workers: tuple[ProcessPlan, ...]
    port: int | None
    settings: WebSettings
    original_service: str
    other_ports: tuple[int, ...] = ()

    @property
    def processes(self) -> tuple[ProcessPlan, ...]:
        return (self.web, *self.workers)

    def get_process_type(self, process: ProcessPlan) -> str:
        return WEB if process.service == self.web.service else process.name


@dataclass(frozen=True)
class Plan:
    """What `up` does, in the order of the fields.

    Args:
        needs: The `depends_on` that must be satisfied before the deployment.
        before: The services that Compose starts to satisfy it.
        after: The other services that stay with Compose.
        proxies: The services that stay with Compose and may send requests to a web service.
    """

    model: Model = field(repr=False)
    needs: dict[str, Any]
    before: tuple[str, ...]
    webs: tuple[WebPlan, ...]
    after: tuple[str, ...]
    proxies: tuple[str, ...]

    @property
    def services(self) -> list[str]:
        """All services that this `up` starts or updates."""
        deployed = (process.service for web in self.webs for process in web.processes)
        return [*self.before, *deployed, *self.after]

    @property
    def fronts(self) -> tuple[str, ...]:
        """The services that may have looked a web service up only once, as nginx does.

        A proxy with its own image can have any name. So these are the known `proxies`, and every other server
        that depends on a web service.
        """
        webs = {web.web.service for web in self.webs}
        fronts = list(self.proxies)
        for name in self.after:
            service = self.model["services"][name]
            is_server = service.get("ports") or service.get("expose")
            if name not in fronts and is_server and not webs.isdisjoint(service.get("depends_on", ())):
                fronts.append(name)
        return tuple(fronts)

    def list_entrances(self) -> tuple[str, ...]:
        """Return the services without which visitors do not reach the web services."""
        services = self.model["services"]
        has_own_port = any(
            services[web.web.service].get("ports") or web.settings.uses_https for web in self.webs
        )

        # Beside a web service with its own port, another server is more likely a console than a proxy.
        entrances = list(self.proxies)
        if not has_own_port and not entrances:
            entrances = [name for name in self.fronts if services[name].get("ports")]
        return tuple(name for name in entrances if queries.count_replicas(services[name]))

    def find_process(self, service: str) -> tuple[WebPlan, str] | None:
        """Return the load balancer and the process type of a service, or None if Compose runs it."""
        for web in self.webs:
            for process in web.processes:
                if process.service == service:
                    return web, web.get_process_type(process)
        return None


def build_plan(
    model: Model,
    webs: Webs,
    stored: Webs,
    images: Mapping[str, ImageDefaults],
    original_names: Mapping[str, str] | None = None,
) -> Plan:
    """Return the plan for deploying `webs`.

    Args:
        stored: The project's web services from earlier runs. Those that are not in `webs` are left alone.
        images: The image of each service, if it has been built or pulled.
        original_names: The first name of each web service that has been renamed.

    Raises:
        ProjectRefusedError: The project cannot run this way. The message names the key.
    """
    services = model["services"]
    managed = {name for web, workers in {**stored, **webs}.items() for name in (web, *workers)}
    limits.check_keys(model, managed)

    plans = tuple(
        _plan_web(model, web, (original_names or {}).get(web, web), workers, images)
        for web, workers in webs.items()
    )
    prefixes = [plan.web.name for plan in plans]
    prefixes += [f"{plan.web.name}-{worker.name}" for plan in plans for worker in plan.workers]
    limits.check_replica_names(model, prefixes)

    others = sorted(services.keys() - managed)
    proxies = tuple(name for name in others if queries.is_proxy(name, services[name]))

    # A service that runs the new code must not get it before the deployment has succeeded. A former worker
    # must not start beside its replicas, which the deployment removes.
    followers = {name for web in webs for name in suggest_workers(model, web, managed)}
    followers |= {name for workers in stored.values() for name in workers}

    deployed = [process.service for plan in plans for process in plan.processes]
    needs = dict.fromkeys(_list_independent(model, {*managed, *proxies, *followers}), _STARTED)
    needs |= _collect_needs(model, deployed, managed)

    before = needs.keys() | queries.collect_dependencies(model, needs)
    after = tuple(name for name in others if name not in before)
    return Plan(model, needs, tuple(sorted(before)), plans, after, proxies)


def _list_independent(model: Model, late: set[str]) -> list[str]:
    """Return the services that can start without the `late` ones. They start first, because many web services
    use a database without naming it in `depends_on`.
    """
    return [
        name
        for name in model["services"]
        if late.isdisjoint({name, *queries.collect_dependencies(model, [name])})
    ]


def _collect_needs(model: Model, deployed: list[str], managed: set[str]) -> dict[str, Any]:
    """Return the dependencies of the `deployed` services. One that itself depends on a managed service cannot
    start first, so its own dependencies take its place.
    """
    late = {
        name
        for name in queries.collect_dependencies(model, deployed) - managed
        if managed & queries.collect_dependencies(model, [name])
    }

    # If several services need the same one, a condition that waits for it wins over a mere start.
    needs: dict[str, Any] = {}
    for dependent in (*deployed, *sorted(late)):
        for name, dependency in model["services"][dependent].get("depends_on", {}).items():
            is_stronger = name not in needs or needs[name]["condition"] == "service_started"
            if name not in managed | late and is_stronger:
                needs[name] = dependency
    return needs


def to_valid_name(name: str, max_length: int) -> str:
    """Return a name of lowercase letters, digits and hyphens. A hash keeps a shortened name unique."""
    valid = re.sub("[^a-z0-9]+", "-", name.lower()).strip("-")
    if 0 < len(valid) <= max_length:
        return valid
    return valid[: max_length - 6] + hashlib.sha256(name.encode()).hexdigest()[:6]


def get_fleet(project: str, web: str) -> str:
    """Return the fleet name of a web service's load balancer. A dot would separate the name of a service."""
    name = f"{project}-{web}"
    return name if len(name) <= 63 and "." not in name else to_valid_name(name, 63)


def _plan_web(
    model: Model, web: str, original: str, workers: tuple[str, ...], images: Mapping[str, ImageDefaults]
) -> WebPlan:
    settings = read_settings(model, web)
    image_ports = images[web].ports if web in images else None
    port = ports.choose_http_port(web, model["services"][web], settings, image_ports)
    other_ports = ports.list_other_ports(model, web, port, image_ports or ())

    defaults: Table = dict(_WEB_DEFAULTS)
    if port:
        defaults["replica_port"] = port
    if host := _get_first_host(settings):  # Django logs a traceback for each request with another host.
        defaults["heartbeat_host"] = host

    # Under plain Compose, a request has the grace period to finish.
    grace = queries.parse_duration(model["services"][web].get("stop_grace_period", ""))
    defaults["drain_timeout"] = max(grace, MIN_DRAIN_SECONDS)

    # The load balancer reserves one name for its unnamed service, and two for process types.
    name = to_valid_name(original, 32)
    if name == DEFAULT_SERVICE:
        name = "web"
    web_plan = _plan_process(model, web, name, defaults | settings.options, images, is_worker=False)

    worker_plans: dict[str, ProcessPlan] = {}
    for worker in workers:
        process = to_valid_name(worker, min(40, 42 - len(name)))
        while process in ("web", "release") or process in worker_plans:
            process += "-worker"
        options = settings.processes.get(worker, {})
        worker_plans[process] = _plan_process(model, worker, process, options, images, is_worker=True)

    fleet = get_fleet(model["name"], original)
    return WebPlan(fleet, web_plan, tuple(worker_plans.values()), port, settings, original, other_ports)


def _get_first_host(settings: WebSettings) -> str:
    names = settings.raw.host
    return next((name for name in names if isinstance(name, str) and not name.startswith("*")), "")


def _plan_process(
    model: Model,
    service_name: str,
    name: str,
    given: Table,
    images: Mapping[str, ImageDefaults],
    *,
    is_worker: bool,
) -> ProcessPlan:
    service = model["services"][service_name]
    deploy = service.get("deploy") or {}
    options = {
        "replicas": queries.count_replicas(service),
        "stop_timeout": queries.parse_duration(service.get("stop_grace_period", "10s")),
        **given,
    }
    anonymous = _list_anonymous_volumes(service, images.get(service_name, ImageDefaults()))

    raw = RawOptions(options)
    reason = ""
    order = raw.update_order or deploy.get("update_config", {}).get("order")
    is_order_chosen = bool(order)
    if not is_order_chosen:
        is_single = str(raw.replicas) in ("0", "1")
        reason = _explain_stop_first(service, anonymous, is_single=is_single, is_worker=is_worker)
        order = "stop-first" if reason else "start-first"

    raw.update_order = order
    return ProcessPlan(service_name, name, options, reason, anonymous, is_order_chosen=is_order_chosen)


def _explain_stop_first(
    service: Service, anonymous: tuple[str, ...], *, is_single: bool, is_worker: bool
) -> str:
    """Return why a replica must stop before its successor starts, or "" if both can run at once."""
    # Several replicas already share their named volumes, so a further one does no harm.
    if not is_single:
        return f"each replica passes its anonymous volume {anonymous[0]} on" if anonymous else ""

    if is_worker:
        return "a single worker may be a scheduler"

    volume = _find_writable_volume(service) or next(iter(anonymous), "")
    return f"two versions could corrupt the volume {volume}" if volume else ""


def _find_writable_volume(service: Service) -> str:
    for volume in service.get("volumes", ()):
        if volume["type"] in ("bind", "volume") and not volume.get("read_only"):
            return str(volume.get("source") or volume["target"])
    return next((f"of {entry}" for entry in service.get("volumes_from", ()) if not entry.endswith(":ro")), "")


def _list_anonymous_volumes(service: Service, image: ImageDefaults) -> tuple[str, ...]:
    targets = {*map(normpath, image.volumes)}
    for volume in service.get("volumes", ()):
        if volume["type"] == "volume" and not volume.get("source"):
            targets.add(normpath(volume["target"]))
        else:
            targets.discard(normpath(volume["target"]))
    targets -= {normpath(mount.partition(":")[0]) for mount in service.get("tmpfs", ())}
    return tuple(sorted(targets))
