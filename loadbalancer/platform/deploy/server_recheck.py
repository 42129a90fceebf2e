"""Checks whether the ejected servers of a new `upstream` list still fail, before the list is refused.

An ejection rests on earlier errors, and the server may have been repaired since. Its heartbeats cannot tell,
because it has passed them all along. So one of its failed requests is sent to it again.

A success proves little, because the visitor's query string, cookies and host are not repeated. So a list
that is not refused always gets a warning. A server that has had no success since its ejection ended is
checked too, but causes no refusal. It takes requests again, and may serve every page but that one.

A restart of the load balancer forgets all ejections, so a change that it interrupts continues without this
check.
"""

import asyncio
import string
from dataclasses import dataclass
from urllib.parse import quote

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.rules.page_check import PageRequest, PageResponse
from loadbalancer.platform.deploy.down_servers import awaits_recovery
from loadbalancer.platform.deploy.page_request import request_page
from loadbalancer.platform.state.effective_config import EffectiveConfig
from loadbalancer.routing.origin import Origin
from loadbalancer.telemetry.paths import MAX_PATH_LENGTH, mask_identifiers
from loadbalancer.util.tasks import start_task


@dataclass(frozen=True, slots=True)
class Recheck:
    """What the ejected servers of a list do now.

    Args:
        findings: One sentence about each of them.
        may_serve: False if each is still ejected, and has failed its request again.
    """

    findings: list[str]
    may_serve: bool


async def recheck_ejected_servers(
    replica_set: ReplicaSet, new: ServiceVersion, config: EffectiveConfig
) -> Recheck:
    """Repeat a failed GET request on each server of `new` that awaits its recovery and is not draining.

    Args:
        config: The configuration of the version under which the requests have failed.
    """
    servers = {
        instance.origin: instance
        for replica in replica_set.members()
        if awaits_recovery(replica) and replica.load is not ReportedLoad.DRAINING
        if (instance := replica.serving_instance) is not None
        if instance.origin is not None and instance.origin.url in new.spec.upstream
    }
    paths = {origin: path for origin, instance in servers.items() if (path := _find_failed_path(instance))}
    ejected = {replica.serving_instance for replica in replica_set.members() if replica.is_ejected}

    async def repeat(origin: Origin, path: str) -> PageResponse:
        request, headers = _build_request(origin, path, config), config.requests.request_header
        return await request_page(servers[origin], request, headers, new.spec.start_timeout)

    responses = await asyncio.gather(*(start_task(repeat(origin, path)) for origin, path in paths.items()))

    findings, failing = [], set()
    for (origin, path), response in zip(paths.items(), responses, strict=True):
        line, status = f"GET {mask_identifiers(path)}", response.status
        if status is None or response.is_server_error:
            result = status or f"no response: {response.error}"
            findings.append(f"{line} has failed again on {origin.url} ({result})")
            failing.add(servers[origin])
        else:
            findings.append(
                f"{origin.url} was ejected, but now gives {status} to {line} without a query or cookies"
            )

    findings += [
        f"{origin.url} was ejected, and none of its failed requests can be repeated"
        for origin in servers
        if origin not in paths
    ]
    return Recheck(findings, may_serve=not (failing & ejected).issuperset(servers.values()))


def _find_failed_path(instance: Instance) -> str:
    """Return the path of the last GET request that the server has failed, or "" if none can be repeated."""
    for attempt in reversed(instance.list_failed_attempts()):
        # A long path was cut when it was recorded, and would lead to another page.
        if attempt.method == "GET" and len(attempt.path) < MAX_PATH_LENGTH:
            return quote(attempt.path, safe=string.punctuation, encoding="latin-1")
    return ""


def _build_request(origin: Origin, path: str, config: EffectiveConfig) -> PageRequest:
    """Return the request that the proxy would send to the server for a client's path."""
    routes = config.stored.settings
    prefixes = [prefix.rstrip("/") for prefix in routes.paths] if routes.strip_path else []
    stripped = max(
        (prefix for prefix in prefixes if f"{path}/".startswith(f"{prefix}/")), key=len, default=""
    )

    page = next(iter(config.page_requests), PageRequest(path))
    return PageRequest(path, page.host if origin.keeps_host else origin.authority, page.scheme, stripped)
