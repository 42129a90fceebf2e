"""Reading the output of a container on an engine that does not answer, on a virtual clock."""

import asyncio
from typing import Any, cast

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.client import CALL_TIMEOUT_SECONDS
from loadbalancer.backends.docker.streams.logs import make_container_output
from loadbalancer.errors import EngineUnavailableError
from tests.support.assertions import raises_code
from tests.support.fleet.fakes import now


class UnresponsiveContainer:
    """A container whose engine does not answer."""

    async def log(self, **_: Any) -> list[str]:
        await asyncio.Event().wait()
        return []


@pytest.mark.virtual_time
async def test_log_read_times_out() -> None:
    started_at = now()
    with raises_code(EngineUnavailableError, ErrorCode.ENGINE_UNAVAILABLE, f"{CALL_TIMEOUT_SECONDS:g}"):
        async for _ in make_container_output(cast(Any, UnresponsiveContainer()))(100, False):
            pass
    assert now() - started_at == CALL_TIMEOUT_SECONDS
