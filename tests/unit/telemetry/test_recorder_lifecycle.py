"""The access log writes the requests of an incomplete batch, both periodically and at shutdown."""

import asyncio
from pathlib import Path

from loadbalancer.config.settings import Settings
from loadbalancer.proxy.services.telemetry_setup import open_request_recorder
from tests.support.request_records import RECORD


async def test_incomplete_batch_is_written(tmp_path: Path) -> None:
    path = tmp_path / "access.log"
    async with open_request_recorder(Settings.model_construct(access_log_file=str(path))) as recorder:
        assert recorder is not None
        assert recorder.log is not None
        recorder.log.write(RECORD)
        async with asyncio.timeout(30):
            while not path.read_text():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        recorder.log.write(RECORD)
    assert len(path.read_text().splitlines()) == 2
