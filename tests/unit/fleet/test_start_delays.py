"""The start timeout of a replica whose backend reports a delay, such as a Swarm node's image pull."""

import asyncio

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.reason_codes import Reason
from tests.support.assertions import raises_code
from tests.support.fleet.fakes import FakeBackend, now, running_fleet

PULL_SECONDS = 60


class PullingBackend(FakeBackend):
    async def start(self, instance: Instance) -> None:
        for _ in range(PULL_SECONDS if instance.identity.hostname in ("slow", "stuck") else 0):
            instance.report_start_delay(Reason("its node is pulling the image"))
            await asyncio.sleep(1)
        if instance.identity.hostname == "stuck":
            await asyncio.sleep(3600)
        await super().start(instance)


@pytest.mark.virtual_time
async def test_start_timeout_begins_after_the_delay() -> None:
    backend = PullingBackend()
    async with running_fleet(backend, start=5.0) as (pool, _):
        await pool.add(1, ["slow"])
        assert len(backend.engine.running) == 4
        started_at = now()
        with raises_code(BackendError, ErrorCode.START_TIMEOUT, "stuck", "5 s"):
            await pool.add(1, ["stuck"])
        assert PULL_SECONDS < now() - started_at < PULL_SECONDS + 10
