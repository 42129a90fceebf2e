"""The admin application for a single service, without the rest of the load balancer."""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any
from unittest import mock

from pydantic import SecretStr
from quart import Quart

from loadbalancer.admin.app import create_admin_app
from loadbalancer.admin.auth.access import AdminAccess
from loadbalancer.admin.auth.token_auth import AdminAuth, IdentifySender
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.config.services import ServiceSettings
from loadbalancer.config.settings import Settings
from loadbalancer.platform.certificates.manager import CertificateManager
from loadbalancer.platform.control.memory_restarts import MemoryRestarter
from loadbalancer.platform.endpoints.app import add_platform_endpoints
from loadbalancer.platform.endpoints.context import bind_controller
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.state.rollback import RollbackRequest
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry
from loadbalancer.platform.status.traffic_sampler import TrafficSampler
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.telemetry.metrics import ServiceMetrics
from loadbalancer.util.tasks import BackgroundTasks


@dataclass(frozen=True, slots=True)
class DirectPeer:
    """A peer that is taken for the client. This is an `Identify` for an application without proxies."""

    headers: Iterable[tuple[bytes, bytes]]
    client: str
    scheme: str


def create_admin(
    service: Service,
    metrics: ServiceMetrics,
    events: EventStream,
    token: SecretStr | None,
    *,
    recorder: TrafficSampler | None = None,
    identify: IdentifySender = DirectPeer,
    **options: Any,
) -> Quart:
    """Make the application. `options` are those of the service."""
    sampler = recorder or TrafficSampler(service, metrics)
    sampler.start()

    published = ServiceSettings(DEFAULT_SERVICE, Settings.model_construct(**options))
    controller: Any = SimpleNamespace(
        published=published,
        published_entry=ServiceEntry(name=DEFAULT_SERVICE),
        wanted=None,
        unsafe_settings=None,
        env_sources=published.env_sources,
        is_open=True,
        project=None,
        has_version=True,
        service=service,
        pool=service.pool,
        events=events,
        sampler=sampler,
        memory_restarts=MemoryRestarter(service),
    )

    context = SimpleNamespace(
        settings=Settings.model_validate({}),
        certificates=CertificateManager(),
        warnings=(),
        pending_options=[],
        shutdown=SimpleNamespace(requested=asyncio.Event()),
        registry=SimpleNamespace(metrics=metrics),
    )
    control: Any = SimpleNamespace(
        context=context,
        controllers={DEFAULT_SERVICE: controller},
        desired=DesiredServiceList(),
        startup_problems=[],
        upgrade=SimpleNamespace(
            obstacle="",
            wait_for_commit=mock.AsyncMock(),
            read_earlier_versions=mock.AsyncMock(return_value={}),
        ),
        list_config_errors=list,
        tasks=BackgroundTasks(),
        list_kept_data=mock.AsyncMock(return_value=[]),
        find_config_file=str,
        rollbacks=SimpleNamespace(
            make_request=lambda _, to, key: RollbackRequest(to, key),
            check_alone=mock.AsyncMock(return_value=()),
        ),
    )

    auth = AdminAuth(AdminAccess(token), identify)
    app = create_admin_app(auth, metrics.collect_with_process)
    add_platform_endpoints(app, control, auth, "")
    inner = app.asgi_app

    async def with_current_service(*request: Any) -> None:
        with bind_controller(controller):
            await inner(*request)

    app.asgi_app = with_current_service  # type: ignore[method-assign, assignment]
    return app
