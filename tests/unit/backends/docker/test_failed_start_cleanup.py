"""The cleanup after a start that was cancelled during its create call, on Docker and in a Swarm."""

import asyncio
import weakref
from unittest import mock

import pytest

from loadbalancer.backends.docker.containers.failed_start_cleanup import FailedStartCleanup


@pytest.mark.parametrize("error", [ConnectionResetError, asyncio.CancelledError])
async def test_failure_of_an_abandoned_create_call_is_no_internal_error(error):
    async def create():
        raise error

    remove = mock.AsyncMock()
    cleanup = FailedStartCleanup(remove)
    task = asyncio.create_task(create())
    reference = weakref.ref(task)

    with mock.patch.object(asyncio.get_running_loop(), "call_exception_handler") as report:
        await cleanup.clean_up(task, "start-1", "Server-1")
        await cleanup.close()

        # asyncio reports an unhandled error only when it frees the task.
        del task

    report.assert_not_called()
    assert reference() is None
    remove.assert_awaited_once_with("start-1")
