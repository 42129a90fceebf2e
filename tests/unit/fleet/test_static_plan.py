"""The plan that a fleet publishes for its static files."""

from typing import Any
from unittest import mock

import pytest

from loadbalancer.admin.routes.health import get_readiness
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.platform.deploy import static_files
from loadbalancer.platform.state.desired import DesiredFleet
from loadbalancer.snapshot_publisher import SnapshotPublisher
from tests.support.fleet.fakes import make_snapshot


@pytest.mark.parametrize(
    ("fields", "configured_replicas", "needs_replicas"),
    [
        ({"has_web": False}, 0, False),
        ({"command": "serve"}, 0, True),
        ({"image": "shop:1"}, 0, False),
        ({"image": "shop:1"}, 2, True),
    ],
)
async def test_service_without_members_is_ready_only_if_it_needs_none(
    fields: dict[str, Any], configured_replicas: int, needs_replicas: bool
) -> None:
    version = ServiceVersion(spec=ServiceSpec(static=(("", "dist"),), **fields))
    desired = DesiredFleet(members=(), current=version.number, applied_replicas=configured_replicas)
    publisher = SnapshotPublisher(make_snapshot([]), lambda: False)
    with mock.patch.object(static_files, "StaticFileManager"):
        files = static_files.StaticFilePublisher(mock.Mock(), publisher, mock.Mock(), "shop")
    files.apply_state(desired.copy_with([version]))
    plan = publisher.snapshot.static
    assert plan is not None
    assert (plan.needs_replicas, get_readiness(publisher).is_ready) == (needs_replicas, not needs_replicas)
