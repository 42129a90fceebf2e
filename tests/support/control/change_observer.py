"""Compares a running control plane with the tables of `change_model`, between changes and during them."""

import asyncio
import math
from collections import Counter
from collections.abc import Iterable
from typing import Any

from loadbalancer.config.options.data import DataOptions
from loadbalancer.config.options.operation import OperationOptions
from loadbalancer.config.options.requests import RequestOptions
from loadbalancer.config.options.routes import RouteKey
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.procfile import strip_procfile
from loadbalancer.config.service_spec import WEB, ServiceSpec
from loadbalancer.config.services import ServiceSettings
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.platform.control.service_settings import build_pool_options
from loadbalancer.routing.upstream import Upstream
from tests.support.control.change_keys import TableWriter
from tests.support.control.change_model import WORKER_COUNT, File, Table
from tests.support.control.rig import ControlPlaneRig, SimulatedLoadBalancer

Facts = dict[str, Any]

_NOT_OF_REPLICAS = {"cron", "start_timeout", "pull", "processes", "files", "procfile_commands"}
"""The fields of a spec that can change under a running replica, or that follow from other fields."""

_FLEET_FIELDS = ("replicas", "capacity", "timing", "weights", "scaling", "copies_state")
"""The fields of `PoolOptions` through which keys act."""

_DEPLOYMENT_FIELDS = (
    *("keep_versions", "log_size", "before", "build_command", "release_command", "persist", "shared_volume"),
    *("canary", "bake", "batch", "max_memory_restart", "public"),
)
"""The keys that a service reads from the settings in effect."""


def describe_request_settings(service: ServiceSettings) -> Facts:
    facts: Facts = {"strip_path": service.strip_path}
    for name in RequestOptions.model_fields:
        value = getattr(service.settings, name)
        facts[name] = sorted(value) if isinstance(value, tuple) else value
    return facts


def describe_code(spec: ServiceSpec, process: str = WEB) -> Facts:
    """Return what a replica of a process type has been started with."""
    spec = strip_procfile(spec)
    facts = spec.model_dump(exclude=_NOT_OF_REPLICAS)
    facts["env"] = sorted(spec.env)
    if process != WEB:
        definition = spec.get_process(process)
        facts["command"] = (definition and definition.command) or "work"
    return facts


def diff_facts(seen: Facts, expected: Facts) -> list[str]:
    return [f"{key} is {seen[key]!r}, not {value!r}" for key, value in expected.items() if seen[key] != value]


class Observer:
    """Checks each snapshot and router that a load balancer publishes, and the state between changes."""

    def __init__(self, world: ControlPlaneRig, writer: TableWriter) -> None:
        self._world = world
        self._writer = writer
        self._permitted: list[File] = []
        self._owners: dict[RouteKey, str] = {}
        self._violations: list[str] = []
        self._autoscaled: set[str] = set()
        self.stopped_versions: dict[str, int] = {}
        """The last version of each service that the operator has stopped in order to edit it."""
        self.interrupted_versions: dict[str, int] = {}
        """The same for each service that was stopped during the pre-deploy commands of a change."""
        self.served_edits: set[str] = set()
        """The stopped services that have had a replica of a later version in rotation."""
        self._limits: dict[str, dict[str, int]] = {}
        self._last_old_versions: dict[str, int] = {}
        world.on_launch.append(self._watch)

    # During a change

    def permit(self, *files: File) -> None:
        """Name the states between which the services move from now on."""
        self._permitted = list(files)

    def limit_counts(self, limits: dict[str, dict[str, int]]) -> None:
        """Name the count of each service's process types that the next versions must not exceed."""
        self._limits = limits
        self._last_old_versions = {
            name: self._world.controllers[name].service.desired.last_version for name in limits
        }

    def record_start(self, name: str, instance: Instance) -> None:
        """A lower count applies to the new version at once. One `stop-first` replica then runs alone."""
        process = instance.identity.process
        limit = self._limits.get(name, {}).get(process)
        if limit is None or instance.identity.is_job:
            return

        containers = self._world.engines[name].running.values()
        running = [one for one in containers if one.identity.process == process and not one.identity.is_job]
        last_old = self._last_old_versions[name]
        new = [one for one in running if (one.version.replicas_of or one.version.number) > last_old]

        if len({one.identity for one in new}) > limit:
            self._violations.append(f"more than {limit} {process} replicas of {name} have the new version")
        if (
            limit == 1
            and len(running) > 1
            and any(one.version.spec.update_order == "stop-first" for one in new)
        ):
            self._violations.append(f"the only {process} replica of {name} runs beside another")

    def record_work(self, name: str, hostname: str, version: int) -> None:
        """A stopped version must get no request, and start no worker or job, until the edit has failed."""
        if version > self.stopped_versions.get(name, 0):
            return

        # A rollback begins before it is saved.
        service = self._world.controllers[name].service
        run = service.rollouts.run
        if service.deployer.is_preparing or (run is not None and run.state_machine.is_rolling_forward):
            self._violations.append(f"{hostname} works in the stopped version {version}")

    def _watch(self, lb: SimulatedLoadBalancer) -> None:
        # The proxy builds its router in `on_change`. The registry may already hold the next settings.
        published: dict[str, ServiceSettings] = {}
        watched: set[str] = set()

        # No request can come between two publications of one step of the event loop.
        def check_soon() -> None:
            asyncio.get_running_loop().call_soon(self._check_publication, lb, published)

        def follow_router() -> None:
            published.clear()
            for name, registered in lb.directory.services.items():
                published[name] = registered.service
                if name not in watched:
                    watched.add(name)
                    registered.switch.on_change.append(check_soon)
            check_soon()

        lb.directory.on_change.append(follow_router)

    def _check_publication(self, lb: SimulatedLoadBalancer, published: dict[str, ServiceSettings]) -> None:
        if lb.killed or not self._permitted or lb is not self._world.lb:
            return

        stopped = self.stopped_versions | self.interrupted_versions
        for name in self._permitted[-1].keys() & published.keys():
            for upstream in lb.directory.services[name].switch.snapshot.upstreams:
                self._check_upstream(name, upstream, published[name])
                if upstream.origin is None:
                    self.record_work(name, upstream.hostname, upstream.version)
                if name in stopped and upstream.version > stopped[name]:
                    self.served_edits.add(name)

        owners = {route: name for name, service in published.items() for route in service.routes}
        for route in set.intersection(*map(self._collect_routes, self._permitted)):
            owner = owners.get(route)
            if owner is None:
                self._violations.append(f"no service has the route {route}")
                continue

            has_moved = self._owners.get(route, owner) != owner
            if has_moved and not lb.directory.services[owner].switch.snapshot.upstreams:
                self._violations.append(f"the route {route} has moved to {owner}, which does not serve")
        self._owners = owners

    def _check_upstream(self, name: str, upstream: Upstream, published: ServiceSettings) -> None:
        """A replica in rotation must have the request settings of a table that has its code."""
        spec = self._find_spec(name, upstream)
        if spec is None:  # It has exited, and the load balancer is about to learn that.
            return

        code = describe_code(spec)
        settings = describe_request_settings(published)
        differences = []
        for file in self._permitted:
            if name not in file:
                continue
            expected = self._writer.load(name, file[name])
            differences.append(
                diff_facts(code, describe_code(expected.settings.service_spec()))
                + diff_facts(settings, describe_request_settings(expected))
            )
        if all(differences):
            closest = min(differences, key=len)
            self._violations.append(f"{upstream.hostname} serves under other settings: {closest}")

    def _find_spec(self, name: str, upstream: Upstream) -> ServiceSpec | None:
        if upstream.origin is not None:
            return self._world.controllers[name].service.desired.get_version(upstream.version).spec

        container = self._world.engines[name].find_by_port(upstream.port)
        if container is None or container.identity.hostname != upstream.hostname:
            return None
        return container.version.spec

    def _collect_routes(self, file: File) -> set[RouteKey]:
        return {route for name, table in file.items() for route in self._writer.load(name, table).routes}

    # Between changes

    def check(self, *files: File) -> File:
        """Return the first of the files that is in effect whole. Fail if none is."""
        if self._violations:
            raise AssertionError(self._violations[0])

        differences = []
        for file in files:
            differences.append([f"{name}: {text}" for name in file for text in self._diff(name, file[name])])
            if not differences[-1]:
                return file
        raise AssertionError("\nor\n".join("\n".join(lines) for lines in differences))

    def _diff(self, name: str, table: Table) -> Iterable[str]:
        expected = self._writer.load(name, table)
        spec = expected.settings.service_spec()
        registered = self._world.lb.directory.services[name]
        pool = self._world.controllers[name].pool

        # What visitors meet.
        yield from diff_facts({"routes": set(registered.service.routes)}, {"routes": set(expected.routes)})
        yield from diff_facts(*map(describe_request_settings, (registered.service, expected)))
        snapshot = registered.switch.snapshot
        limit = expected.settings.max_concurrency or math.inf
        seen = {"static": bool(snapshot.static and snapshot.static.current), "limit": snapshot.limit}
        yield from diff_facts(seen, {"static": bool(spec.static), "limit": limit})

        # What operators read, and what the fleet goes by.
        for key in OperationOptions.model_fields | DataOptions.model_fields:
            yield from diff_facts(
                *({key: getattr(one.settings, key)} for one in (registered.service, expected))
            )
        options = build_pool_options(expected.settings, self._world.rng)
        in_effect = self._world.controllers[name].service.effective_config
        for key in _DEPLOYMENT_FIELDS:
            pair = ServiceOptions.select(in_effect.operation, in_effect.data), expected.settings
            yield from diff_facts(*({f"service.{key}": getattr(source, key)} for source in pair))
        for key in _FLEET_FIELDS:
            yield from diff_facts(
                *({f"fleet.{key}": getattr(source, key)} for source in (in_effect.pool, options))
            )
        for key in ("cron", "start_timeout"):
            yield from diff_facts(*({key: getattr(one, key)} for one in (pool.running_spec, spec)))
        grace = self._world.lb.backends[name].grace
        yield from diff_facts({"grace": grace}, {"grace": expected.settings.effective_stop_timeout})

        # What runs.
        counts = Counter({WEB: len(snapshot.upstreams)} if spec.upstream else {})
        if spec.upstream:
            yield from diff_facts(describe_code(pool.running_spec), describe_code(spec))
        for container in self._world.engines[name].running.values():
            process = container.identity.process
            counts[process] += 1
            yield from diff_facts(
                describe_code(container.version.spec, process), describe_code(spec, process)
            )

        # A count is a scaling setting, so it outlasts a rollback to a version that has only a Procfile.
        has_workers = "process" in table or "procfile" in table
        expected_counts = {
            WEB: options.replicas if spec.has_web else 0,
            "worker": table.get(WORKER_COUNT, 1) if has_workers else 0,
        }

        # The autoscaler follows the load only slowly, and its last count stays when it is turned off.
        if options.scaling is not None:
            self._autoscaled.add(name)
        if name in self._autoscaled and spec.has_web:
            expected_counts[WEB] = counts[WEB]
        yield from diff_facts(counts, expected_counts)
        yield from diff_facts({"upstreams": len(snapshot.upstreams)}, {"upstreams": counts[WEB]})
