"""Where the `request-header` values of an `upstream` must not appear."""

from unittest import mock

import pytest

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.config.settings import Settings
from loadbalancer.platform.standby.fallback_discovery import FallbackDiscovery
from tests.support.control.external_servers import A, apply, roll_back, simulate_network, table
from tests.support.control.rig import ControlPlaneRig, service_table


def test_label_and_repr_omit_the_headers() -> None:
    settings = Settings.model_validate({"upstream": f"http://{A}", "request_header": "X-Key: hunter2"})
    version = ServiceVersion(spec=settings.service_spec())
    assert version.spec.upstream_headers == ("X-Key: hunter2",)
    assert "hunter2" not in version.to_label() + repr(version)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_discovered_replicas_do_not_get_the_headers_of_an_upstream(world: ControlPlaneRig) -> None:
    with simulate_network(world):
        await world.start(service_table("shop") + 'request-header = "X-Key: own"\n')
        await apply(world, table(A) + 'request-header = "X-Key: external"\n')
        await roll_back(world)
        registered = world.lb.directory.services["shop"]
        assert registered.service.settings.request_header == ("X-Key: own",)

        instances = [replica.instance for replica in world.controllers["shop"].pool.replica_set.replicas]
        lock = mock.Mock(list_instances=mock.AsyncMock(return_value=instances))
        rotation = await FallbackDiscovery(lock).discover(registered)
        assert [member.request_headers for member in rotation.members] == [None]

        # While the external server is in rotation, the service's headers hold its key.
        await apply(world, table(A) + 'request-header = "X-Key: other"\n')
        rotation = await FallbackDiscovery(lock).discover(registered)
        assert {member.request_headers for member in rotation.members} <= {()}
