"""Services with path prefixes for the in-memory proxy."""

from typing import Any

from loadbalancer.config.settings import Settings
from loadbalancer.proxy.dispatch.dispatcher import Dispatcher
from loadbalancer.proxy.services.accounting import RequestAccounting
from loadbalancer.proxy.services.router import ProxiedService
from loadbalancer.snapshot_publisher import SnapshotPublisher
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.fleet.fakes import make_snapshot

LOCKED = {"allow": ["192.0.2.0/24"]}


def make_service(name: str, **options: Any) -> ProxiedService:
    settings = Settings.model_validate({"queue_timeout": 0, **options})
    dispatcher = Dispatcher.from_settings(
        SnapshotPublisher(make_snapshot([]), lambda: False), settings, ServiceMetrics()
    )
    return ProxiedService.from_settings(dispatcher, settings, RequestAccounting(ServiceMetrics()), name)
