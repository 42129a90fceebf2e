"""The admin application for a single fleet, without the rest of the load balancer."""

from collections.abc import Iterable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, NoReturn

from pydantic import SecretStr
from quart import Quart

from loadbalancer.admin import app as application
from loadbalancer.admin.auth.token_auth import AdminAuth, IdentifySender
from loadbalancer.admin.common.service_context import bind_service
from loadbalancer.config.services import DEFAULT_SERVICE, ServiceSettings
from loadbalancer.config.settings import Settings
from loadbalancer.platform.certificates.manager import CertificateManager
from loadbalancer.platform.service.service import Service
from loadbalancer.platform.status.traffic_sampler import TrafficSampler
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.telemetry.metrics import ServiceMetrics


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
    published = ServiceSettings(DEFAULT_SERVICE, Settings.model_construct(**options))
    controller = SimpleNamespace(
        published=published,
        project=None,
        service=service,
        fleet=service.fleet,
        events=events,
        sampler=recorder or TrafficSampler(service, metrics),
    )

    def reject_change(*_: object) -> NoReturn:
        raise AssertionError("the services of this application do not change")

    context = application.AdminContext(
        AdminAuth(token, identify),
        {DEFAULT_SERVICE: controller},
        reject_change,
        reject_change,
        metrics.collect_with_process,
        CertificateManager(),
    )
    app = application.create_admin_app(context, needs_token=token is not None)
    inner = app.asgi_app

    async def with_current_service(*request: Any) -> None:
        with bind_service(controller):
            await inner(*request)

    app.asgi_app = with_current_service  # type: ignore[method-assign, assignment]
    return app
