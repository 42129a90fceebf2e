"""A load balancer that consists of the core alone: one fleet of processes, the proxy and the admin API.

Run it with the command of its replicas. It prints its port, and serves until its standard input ends. It
then prints the names of all modules that it has imported.
"""

import asyncio
import random
import socket
import sys
from dataclasses import dataclass, field
from tempfile import TemporaryDirectory

import structlog

from loadbalancer.admin.app import create_admin_app
from loadbalancer.admin.auth.access import AdminAccess
from loadbalancer.admin.auth.token_auth import AdminAuth
from loadbalancer.admin.common.service_context import bind_service
from loadbalancer.admin.server import create_internal_server
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.backends.process.backend import ProcessBackend
from loadbalancer.config.service_spec import WEB, ServiceSpec, ServiceVersion
from loadbalancer.config.services import ServiceSettings
from loadbalancer.config.settings import Settings
from loadbalancer.fleet.core import ReplicaPool
from loadbalancer.fleet.health.probe.http2 import MultiProtocolProber
from loadbalancer.fleet.health.probe.prober import HeartbeatConfig
from loadbalancer.fleet.model.options import PoolOptions
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.state.replicas import DesiredReplicas
from loadbalancer.fleet.state.store import StateStore
from loadbalancer.proxy.message.trusted_proxies import TrustedProxies
from loadbalancer.proxy.server import ProxyServer
from loadbalancer.proxy.services.accounting import RequestAccounting
from loadbalancer.proxy.services.registry import ServiceRegistry, make_snapshot_factory


async def serve(command: str, folder: str) -> None:
    settings = Settings.model_validate({"heartbeat_timeout": 5})
    service = ServiceSettings(DEFAULT_SERVICE, settings)
    version = ServiceVersion(spec=ServiceSpec(command=command))
    rng = random.Random()

    # The pool starts processes until the replica set matches the desired state, and sends them heartbeats.
    async def apply_state() -> None:
        pool.apply_state()

    backend = ProcessBackend()
    prober = MultiProtocolProber(HeartbeatConfig(settings.heartbeat_path, settings.heartbeat_timeout))
    replica_set = ReplicaSet(IgnoreEvents(), PoolOptions(make_snapshot_factory(settings, rng)))
    store = StateStore(DesiredReplicas(versions=(version,), current=1), replica_set.lock, apply_state)
    pool = ReplicaPool(backend, prober, IgnoreEvents(), replica_set, store, SingleVersion(version))
    await backend.open()
    pool.start()

    # The proxy picks a replica from the snapshots that the pool publishes.
    registry = ServiceRegistry([service], rng)
    registry.services[DEFAULT_SERVICE].switch.select(pool.publisher)
    admin_path = f"{folder}/admin"
    accounting = RequestAccounting(registry.metrics)
    proxy = ProxyServer(registry.build_router(None), settings, accounting, admin_path)

    # The proxy forwards `/rep`, `/add` and `/rm` to the admin application, which calls the pool.
    auth = AdminAuth(AdminAccess(), TrustedProxies(()).identify_for_admin)
    app = create_admin_app(auth, registry.collect_metrics)
    admin_listener = socket.create_server(admin_path, family=socket.AF_UNIX)
    admin = create_internal_server(settings, app, admin_listener, asyncio.Event().wait, "admin server")
    with bind_service(ManagedPool(pool, service)):
        admin.start()

    async with proxy:
        listener = socket.create_server(("127.0.0.1", 0))
        await proxy.listen(listener)
        print(listener.getsockname()[1], flush=True)
        await asyncio.to_thread(sys.stdin.read)

    await admin.stop()
    await pool.drain()
    await pool.close()
    await backend.close()


@dataclass
class ManagedPool:
    """The `ManagedService` that the admin routes address."""

    pool: ReplicaPool
    published: ServiceSettings


@dataclass
class SingleVersion:
    """A `VersionSource` without deployments, so all replicas run one version."""

    version: ServiceVersion
    is_running: bool = False
    resumed_workers: dict[str, tuple[ServiceVersion, int]] = field(default_factory=dict)

    @property
    def process_versions(self) -> dict[str, ServiceVersion]:
        return {WEB: self.version}

    async def check_pages(self, *_: object) -> None:
        pass

    def on_replacement_failed(self, *_: object) -> None:
        pass


class IgnoreEvents:
    """An observer that does nothing. That of the platform writes the events to the log and to the metrics."""

    def _ignore(self, *args: object, **kwargs: object) -> None:
        pass

    on_replica_event = on_scaling_event = on_pause_event = _ignore


if __name__ == "__main__":
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    with TemporaryDirectory() as temporary:
        asyncio.run(serve(sys.argv[1], temporary))
    print(*sys.modules)
