"""Checks whether the ejected servers of a new `upstream` list still fail, before the list is refused.

An ejection rests on earlier errors, and the server may have been repaired since. Its heartbeats cannot tell,
because it has passed them all along. So one of its failed requests is sent to it again.

A server that has had no success since its ejection ended is checked too, but causes at most a warning. It
takes requests again, and may serve every page but the one that is repeated.
"""

import asyncio
import string
from dataclasses import dataclass
from http import HTTPStatus
from urllib.parse import quote

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.rules.page_check import PageRequest, PageResponse
from loadbalancer.platform.deploy.down_servers import awaits_recovery
from loadbalancer.platform.deploy.page_request import request_page
from loadbalancer.platform.state.service_config import EffectiveConfig
from loadbalancer.routing.origin import Origin
from loadbalancer.telemetry.paths import MAX_PATH_LENGTH, mask_identifiers
from loadbalancer.util.tasks import start_task


@dataclass(frozen=True, slots=True)
class Recheck:
    """What the ejected servers of a list do now.

    Args:
        has_recovered: Whether one of them has served the request that it had failed.
        failures: A description of each request that has failed again on a server that is still ejected.
        doubts: For each server that may or may not serve visitors, the reason to doubt it.
    """

    has_recovered: bool
    failures: list[str]
    doubts: list[str]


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
        request, headers = _build_request(origin, path, config), config.options.request_header
        return await request_page(servers[origin], request, headers, new.spec.start_timeout)

    responses = await asyncio.gather(*(start_task(repeat(origin, path)) for origin, path in paths.items()))

    has_recovered = False
    failures: list[str] = []
    doubts: list[str] = []
    for (origin, path), response in zip(paths.items(), responses, strict=True):
        line, status = f"GET {mask_identifiers(path)}", response.status
        if status is None or response.is_server_error:
            result = status or f"no response: {response.error}"
            findings = failures if servers[origin] in ejected else doubts
            findings.append(f"{line} has failed again on {origin.url} ({result})")
        elif status < HTTPStatus.MULTIPLE_CHOICES:
            has_recovered = True
        else:
            # Without the visitor's login and query string, the request may never reach the code that failed.
            doubts.append(f"{origin.url} was ejected, and may still fail: repeating {line} gave {status}")

    doubts += [
        f"{origin.url} was ejected, and may still fail: none of its failed requests can be repeated"
        for origin in servers
        if origin not in paths
    ]
    return Recheck(has_recovered, failures, doubts)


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
