"""Puts a plan into words. It shows names and paths, but no value of a variable or a setting. No I/O."""

import re
from collections.abc import Iterator, Mapping
from enum import Enum
from pathlib import PurePath
from typing import Any

from loadbalancer.api.advice import cite_page
from loadbalancer.cli.compose.reading import definitions
from loadbalancer.cli.compose.reading import model as queries
from loadbalancer.cli.compose.reading.model import Service
from loadbalancer.cli.compose.reading.plan import Plan, ProcessPlan, WebPlan
from loadbalancer.cli.compose.reading.selection import suggest_up, suggest_workers
from loadbalancer.cli.compose.reading.settings import EXTENSION

_MANUAL_SECTION = cite_page("docs/reference/compose.md#what-changes")

_SOURCE_DIRECTORIES = ("app", "lib", "src")


class ContainerChange(Enum):
    """What happens to the container that has the web service's name."""

    CREATE = "a load balancer takes the service's place"
    TAKE_OVER = (
        "a load balancer replaces the running container, which interrupts requests once, until the first "
        "replica is ready; after a failure, the old container runs again"
    )
    RECREATE = (
        "the load balancer is recreated, because its own settings or its version changed; this interrupts "
        "requests briefly"
    )
    KEEP = "the load balancer stays"


def describe_plan(plan: Plan, changes: Mapping[str, ContainerChange]) -> Iterator[str]:
    """Yield the steps of a plan, given the change of each web service's container."""
    if plan.before:
        yield f"Compose starts first: {', '.join(plan.before)}"
    for web in plan.webs:
        change = changes[web.web.service]
        yield f"{web.web.service}: {change.value}"
        yield from (f"  {line}" for line in _describe_web(plan, web, change))
    if plan.after:
        yield f"Compose starts afterwards: {', '.join(plan.after)}"

    # The steps above say what happens now. Of what is different from then on, the plan names only what this
    # project may have to act on.
    new = [web for web in plan.webs if changes[web.web.service] is not ContainerChange.KEEP]
    if decisions := dict.fromkeys(line for web in new for line in _list_decisions(plan, web)):
        yield "To check:"
        yield from (f"  - {line}" for line in decisions)

    if new:
        yield f"Timeouts, ports and `docker compose` commands work differently afterwards: {_MANUAL_SECTION}"
        yield "warning: the load balancer gets the Docker socket, which gives it root access to the machine"


def _describe_web(plan: Plan, web: WebPlan, change: ContainerChange) -> Iterator[str]:
    name = web.web.service
    port = f"port {web.port}" if web.port else "the port that the image exposes"
    yield _describe_process(web.web, f"{web.web.name} on {port}")
    for worker in web.workers:
        yield _describe_process(worker, f"worker {web.web.name}.{worker.name}")
    if change is ContainerChange.KEEP:
        return

    if relayed := definitions.list_relayed_ports(web):
        yield f"the load balancer relays these TCP ports to a replica: {', '.join(map(str, relayed))}"
    if web.settings.uses_https:
        ports = ", ".join(re.sub(r":\d+", "", port) for port in definitions.list_https_ports(web))
        yield f"the load balancer serves HTTPS, and publishes {ports} instead of the service's port"

    for proxy in plan.fronts:
        yield f"{proxy} stays in front, and is restarted to look {name} up again"
    if change is not ContainerChange.RECREATE:
        yield "this and every later version gets new containers, without the files written outside volumes"


def _list_decisions(plan: Plan, web: WebPlan) -> Iterator[str]:
    name = web.web.service
    service = plan.model["services"][name]
    if len(plan.model["services"]) > 1 and (hostname := service.get("hostname")):
        advice = f"call {name} or a network alias instead"
        if hostname == name:
            advice = f"give {name} a network alias, such as {name}-http, and call that instead"
        yield f"calls to the hostname {hostname} can bypass the load balancer; {advice}"

    has_known_clients = definitions.is_behind_proxy(plan, web) or web.settings.uses_https
    if not has_known_clients and "trusted_proxies" not in web.settings.own:
        yield f"if a proxy outside the project sets X-Forwarded-For, add trusted-proxies to {EXTENSION}"
    if plan.proxies:
        yield f"X-Forwarded-For will also list {plan.proxies[0]}; if {name} counts proxies, add one"

    if stopped := ", ".join(_list_stopped_after_reboot(plan)):
        yield f"to start again after a reboot, these services need a `restart` policy: {stopped}"
    if targets := [volume["target"] for volume in service.get("volumes", ()) if volume.get("source")]:
        yield (
            f"a backup with --volumes-from or `docker cp` will find no files at {', '.join(targets)} in "
            f"{queries.get_container_name(plan.model, name)}; mount that data by its own name"
        )


def _list_stopped_after_reboot(plan: Plan) -> Iterator[str]:
    one_shots = queries.list_one_shot_services(plan.model)
    for name in (*plan.before, *plan.after):
        service = plan.model["services"][name]
        has_policy = "restart" in service or "restart_policy" in (service.get("deploy") or {})
        if not has_policy and name not in one_shots:
            yield name


def _describe_process(process: ProcessPlan, title: str) -> str:
    count = f"{process.count} replica{'' if process.count == 1 else 's'}"
    if process.scaled_to is not None:
        count += f" (scaled from {process.raw.replicas})"
    line = f"{title}: {count}, {process.raw.update_order}"
    if process.count > 1 and process.raw.update_order == "stop-first":
        line += " for each in turn"
    return f"{line}, because {process.reason}" if process.reason and process.scaled_to is None else line


def describe_address(plan: Plan, web: WebPlan, container: Mapping[str, Any]) -> str:
    """Return where clients reach a web service, given the inspect data of its load balancer."""
    published = {
        f"{'' if binding['HostIp'] in ('0.0.0.0', '::') else binding['HostIp']}:{binding['HostPort']}"  # noqa: S104
        for bindings in container["NetworkSettings"]["Ports"].values()
        for binding in bindings or ()
    }
    if published:
        return f"published at {', '.join(sorted(published))}"
    proxies = f", behind {', '.join(plan.proxies)}" if plan.proxies else ""
    return f"reachable at {web.web.service}:{web.port} inside the project{proxies}"


def list_warnings(plan: Plan, managed: set[str]) -> Iterator[str]:
    """Yield what may surprise the user.

    Args:
        managed: The services that need no advice to become workers, because they are, or have ended.
    """
    services = plan.model["services"]
    for web in plan.webs:
        name = web.web.service
        if suggested := suggest_workers(plan.model, name, managed):
            workers = [*(worker.service for worker in web.workers), *suggested]
            yield (
                f"{', '.join(suggested)}: has the image of {name}, but will not roll back with it; if it "
                f"keeps running, as a worker does, run: {suggest_up(name, workers)}"
            )
        for process in web.processes:
            for source in _list_source_mounts(services[process.service]):
                yield f"{process.service}: mounts source code from {source}, which a rollback cannot restore"
        for target in web.web.anonymous_volumes:
            if not definitions.can_hold_volume(target):
                yield (
                    f"{name}: if Compose replaces the load balancer, the anonymous volume at {target} starts "
                    "empty; give data that matters a named volume"
                )
        if web.web.reason and web.web.count == 1 and plan.proxies:
            yield (
                f"{name}: requests wait while it restarts, and fail if that outlasts the timeout of "
                f"{plan.proxies[0]}; if two versions can share the volume, set deploy.update_config.order to "
                "start-first"
            )
        if "fpm" in queries.get_image(plan.model, name) and web.port in (None, 9000):
            yield f"{name}: seems to speak FastCGI, and the deployment fails unless it speaks plain HTTP"
        if "VIRTUAL_HOST" in services[name].get("environment", {}):
            yield f"{name}: nginx-proxy follows VIRTUAL_HOST to the replicas, and bypasses the load balancer"
        has_proxy = plan.proxies or "trusted_proxies" in web.settings.own
        if "host" in web.settings.options and not (web.settings.uses_https or has_proxy):
            yield f"{name}: serves plain HTTP; for HTTPS, add acme-email to {EXTENSION}"


def _list_source_mounts(service: Service) -> Iterator[str]:
    """Yield the bind mounts that seem to hide the code that the service's build puts into its image."""
    if "build" not in service:
        return
    context = PurePath(service["build"].get("context", ""))
    for volume in service.get("volumes", ()):
        if volume["type"] == "bind":
            source = PurePath(volume["source"])
            is_part = source.is_relative_to(context) and source.name in _SOURCE_DIRECTORIES
            if is_part or context.is_relative_to(source):
                yield str(source)
