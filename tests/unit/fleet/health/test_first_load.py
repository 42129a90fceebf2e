"""The load in an instance's first heartbeat counts."""

import pytest

from loadbalancer.fleet.model.replica_load import ReportedLoad
from tests.support.fleet.fakes import FakeBackend, advance_time, running_service


@pytest.mark.virtual_time
@pytest.mark.parametrize(("load", "share"), [(ReportedLoad.DRAINING, None), (ReportedLoad.OVERLOADED, 0.5)])
async def test_new_replica_gets_only_the_share_that_it_asks_for(load, share):
    backend = FakeBackend()
    async with running_service(backend, replicas=1) as (service, recorder):
        pool, seen = service.pool, set()
        first_port = pool.snapshot.upstreams[0].port

        def list_shares():
            return {upstream.number: upstream.share for upstream in pool.snapshot.upstreams}

        async def probe(_host, port):
            return None if port == first_port else load

        backend.engine.probe = probe
        pool.publisher.on_change.append(lambda: seen.add(list_shares().get(2)))
        await pool.add(1)
        await advance_time(3)

        assert seen <= {None, share}
        assert list_shares().get(2) == share
        assert len(recorder.hostnames_for("load")) == 1

        load = None
        await advance_time(2)
        assert list_shares() == {1: 1, 2: 1}
