"""The methods that have moved to a collaborator still work on their released class."""

import pytest

from tests.support.fleet.fakes import FakeBackend, running_service


@pytest.mark.virtual_time
async def test_replica_manager_keeps_its_released_methods():
    backend = FakeBackend()
    async with running_service(backend) as (service, _):
        manager = service.fleet._replica_manager

        with pytest.deprecated_call():
            assert len(manager.set_member_count(service.desired, n=5).members) == 5

        with pytest.deprecated_call():
            await manager.restart("Server-1")
        assert len(backend.started) == 4
