"""Ends the log of a start with the addresses to open, once the replicas serve.

The port accepts connections earlier than that, and the record with the code `serving` says so.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

import structlog
from yarl import URL

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.services import get_home_path
from loadbalancer.fleet.core import ReplicaPool
from loadbalancer.fleet.model.replica_set import PoolPhase
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.state.changes import ChangeStage
from loadbalancer.proxy.services.registry import ServiceRegistry

POLL_SECONDS = 1.0
"""How often the services are checked while no rotation changes. A failed start changes none."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class PublicUrls:
    """Where a user reaches the load balancer.

    Args:
        site: The origin of the client port.
        admin: The origin of the admin API, or None if it is a Unix socket, which a browser cannot open.
    """

    site: str
    admin: str | None


async def announce_ready(
    get_services: Callable[[], Mapping[str, Service] | None],
    registry: ServiceRegistry,
    urls: PublicUrls,
    find_dashboard_remedy: Callable[[], Awaitable[str]],
    *,
    is_config_invalid: bool = False,
) -> None:
    """Wait until no service is starting and one serves, and log that.

    Args:
        get_services: Returns the services by name, or None on a standby, which announces nothing.
        find_dashboard_remedy: Returns how to open the dashboard, or "" if its address is enough.
        is_config_invalid: Whether the configuration was refused at the start, so that the stored one serves.
    """
    while True:
        services = get_services()
        if services is None:
            return

        pools = {name: service.pool for name, service in services.items()}
        if any(pool.replica_set.phase is PoolPhase.CLOSING for pool in pools.values()):
            return

        not_serving = [name for name, pool in pools.items() if not is_serving(pool)]
        is_nothing_served = bool(pools) and len(not_serving) == len(pools)
        if not is_nothing_served and not any(map(is_starting, services.values())):
            break
        await registry.next_snapshot(POLL_SECONDS)

    log.info(
        "ready",
        code=LogCode.READY,
        url=_build_site_url(urls.site, pools, registry),
        dashboard=f"{urls.admin}/lb/" if urls.admin else None,
        dashboard_remedy=await find_dashboard_remedy() or None,
        services=len(pools),
        invalid_config=is_config_invalid,
        not_serving=not_serving,
        failed_changes=[name for name, service in services.items() if has_failed_change(service)],
        in_maintenance=[name for name, pool in pools.items() if pool.store.desired.maintenance],
        replicas=sum(len(pool.snapshot.upstreams) for pool in pools.values()),
        desired=sum(pool.size for pool in pools.values()),
    )


def is_starting(service: Service) -> bool:
    """Return whether the configuration is being deployed, or a replica has neither served nor failed yet."""
    if service.pool.replica_set.is_moved:
        return False

    deployment = service.desired.in_progress
    if deployment is not None and deployment.is_config:
        return True

    members = service.pool.replica_set.members()
    return any(replica.serving_instance is None and not replica.down_count for replica in members)


def has_failed_change(service: Service) -> bool:
    """Return whether a service runs an earlier version than the server's own configuration describes."""
    change = service.desired.change
    if change is None or service.effective_config.project or service.pool.version is None:
        return False
    return change.stage is ChangeStage.FAILED


def is_serving(pool: ReplicaPool) -> bool:
    """Return whether a service has a replica in rotation or, like a static site, needs none."""
    if pool.replica_set.phase is not PoolPhase.OPEN or pool.version is None:
        return False
    return bool(pool.snapshot.upstreams) or pool.size == 0 or pool.replica_set.is_moved


def _build_site_url(origin: str, pools: Mapping[str, ReplicaPool], registry: ServiceRegistry) -> str:
    """Return a URL that the only service responds to. For several services, return `origin`."""
    if len(pools) != 1 or registry.primary is None or not registry.primary.service.routes:
        return origin

    (pool,) = pools.values()
    host, path = registry.primary.service.routes[0]
    if host and "*" not in host:
        origin = str(URL(origin).with_host(host.strip("[]")))

    if home_path := get_home_path(pool.running_spec):
        return f"{origin}{path}{home_path}"
    return f"{origin}{path or '/'}"
