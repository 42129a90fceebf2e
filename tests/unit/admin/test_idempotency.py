"""A request that is repeated with the same Idempotency-Key is executed once."""

import asyncio

import pytest

from loadbalancer.admin.idempotency import MAX_CACHED_RESPONSES, IdempotencyCache
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BadRequestError
from tests.support.assertions import expect_error


class BlockedChange:
    """A change that takes until it is let go."""

    def __init__(self) -> None:
        self.calls = 0
        self.unblocked = asyncio.Event()
        self.error: Exception | None = None

    async def __call__(self) -> str:
        self.calls += 1
        await self.unblocked.wait()
        if self.error:
            raise self.error
        return f"answer {self.calls}"


async def test_repeated_key_returns_first_response() -> None:
    repeats, work = IdempotencyCache(), BlockedChange()
    first, second = (asyncio.create_task(repeats.run_once("a", b"add 1", work)) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()  # The client has gone.
    await asyncio.wait([first])
    work.unblocked.set()
    assert await second == "answer 1"
    assert await repeats.run_once("a", b"add 1", work) == "answer 1"
    assert await repeats.run_once("b", b"add 1", work) == "answer 2"


async def test_failed_change_can_be_retried() -> None:
    repeats, work = IdempotencyCache(), BlockedChange()
    work.unblocked.set()
    work.error = BadRequestError("no")
    with pytest.raises(BadRequestError, match="no"):
        await repeats.run_once("a", b"add 1", work)
    work.error = None
    assert await repeats.run_once("a", b"add 1", work) == "answer 2"


async def test_rejects_key_reuse_with_other_request() -> None:
    repeats, work = IdempotencyCache(), BlockedChange()
    work.unblocked.set()
    await repeats.run_once("a", b"add 1", work)
    with expect_error(BadRequestError, ErrorCode.IDEMPOTENCY_KEY_REUSED, "Idempotency-Key"):
        await repeats.run_once("a", b"add 2", work)
    assert work.calls == 1


async def test_evicts_oldest_finished_entries() -> None:
    repeats, work, done = IdempotencyCache(), BlockedChange(), BlockedChange()
    done.unblocked.set()
    slow = asyncio.create_task(repeats.run_once("slow", b"", work))
    await asyncio.sleep(0)
    for number in range(MAX_CACHED_RESPONSES + 1):
        await repeats.run_once(str(number), b"", done)
    assert await repeats.run_once(str(1), b"", done) == "answer 2"
    assert await repeats.run_once(str(0), b"", done) == f"answer {MAX_CACHED_RESPONSES + 2}"
    again = asyncio.create_task(repeats.run_once("slow", b"", work))
    work.unblocked.set()
    assert (await slow, await again) == ("answer 1", "answer 1")
