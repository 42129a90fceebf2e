"""The spool returns its bytes in order, whatever its limits and the disk do."""

import asyncio
import errno
import os
import random
import threading
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import LoadBalancerError
from loadbalancer.net.fd_limit import FdBudget
from loadbalancer.net.tcp_transport import MAX_READ_BYTES
from loadbalancer.proxy.transport import spool as spool_module
from loadbalancer.proxy.transport.spool import (
    BLOCK_BYTES,
    MAX_LARGE_SPOOLS,
    RESPONSE_READ_BYTES,
    Spool,
    SpoolStorage,
)

DATA = random.Random(1).randbytes(4 << 20)


async def pass_through(storage: SpoolStorage, seed: int) -> Spool:
    """Pass `DATA` from a faster producer to a slower consumer, and return the closed spool."""
    rng = random.Random(seed)
    changed = asyncio.Event()
    errors: list[BaseException] = []

    def on_error(error: BaseException) -> None:
        errors.append(error)
        changed.set()

    spool = Spool(storage, changed.set, on_error)
    appended = 0
    taken = bytearray()
    while len(taken) < len(DATA) and not errors:
        changed.clear()
        can_append = appended < len(DATA) and not spool.is_full
        if can_append and rng.random() < 0.9:
            part = DATA[appended : appended + rng.choice([1, BLOCK_BYTES, 250_000])]
            spool.append(part)
            appended += len(part)
        elif part := spool.take():
            taken += part
        elif not can_append:
            await changed.wait()
        assert spool.size == appended - len(taken)
        assert storage.used_bytes <= storage.max_bytes
    assert not list(storage.directory.iterdir())
    spool.close()
    assert DATA.startswith(taken)
    if errors:
        raise errors[0]
    return spool


@pytest.mark.parametrize("large_spools", [0, 1])
@pytest.mark.parametrize("blocks", [0, 3, 1000])
async def test_keeps_the_order_within_any_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, large_spools: int, blocks: int
) -> None:
    monkeypatch.setattr(spool_module, "MAX_LARGE_SPOOLS", large_spools)
    storage = SpoolStorage(tmp_path, blocks * BLOCK_BYTES, FdBudget.from_rlimit())
    spools = await asyncio.gather(*(pass_through(storage, seed) for seed in range(3)))
    assert {spool.overflow is None for spool in spools} == {blocks == 1000}
    assert storage.used_bytes == 0


@pytest.mark.parametrize("shortage", ["failed writes", "free space", "descriptors"])
async def test_shortage_loses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shortage: str) -> None:
    write = os.pwrite
    writers: list[int] = []

    def fill_the_disk(*arguments: Any) -> int:
        writers.append(threading.get_ident())
        if len(writers) > 1:
            raise OSError(errno.ENOSPC, "full")
        return write(*arguments)

    monkeypatch.setattr(os, "pwrite", fill_the_disk)
    if shortage == "free space":
        monkeypatch.setattr(spool_module, "MIN_FREE_BYTES", 1 << 62)
    budget = FdBudget(3) if shortage == "descriptors" else FdBudget.from_rlimit()
    spool = await pass_through(SpoolStorage(tmp_path, 1 << 30, budget), 1)
    assert spool.overflow is not None
    assert spool.overflow.code is ErrorCode.RESOURCES_EXHAUSTED
    assert bool(writers) == (shortage == "failed writes")
    assert threading.get_ident() not in writers


async def test_short_read_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "pread", lambda *_: b"short")
    with pytest.raises(LoadBalancerError) as caught:
        await pass_through(SpoolStorage(tmp_path, 1 << 30, FdBudget.from_rlimit()), 1)
    assert caught.value.code is ErrorCode.STORAGE_ERROR


async def test_a_limited_number_of_fast_responses_get_large_reads(tmp_path: Path) -> None:
    storage = SpoolStorage(tmp_path, 1 << 30, mock.Mock())

    def relay(size: int) -> Spool:
        """Return a spool whose client has taken the first read at once."""
        spool = Spool(storage, mock.Mock(), mock.Mock(), is_response=True)
        spool.append(DATA[:size])
        assert spool.take() == DATA[:size]
        return spool

    # A response that trickles in gains nothing from large reads, and leaves them to the others.
    assert relay(100).max_append_bytes == RESPONSE_READ_BYTES

    first_read = RESPONSE_READ_BYTES - 1000
    spools = [relay(first_read) for _ in range(MAX_LARGE_SPOOLS)]
    assert {spool.max_append_bytes for spool in spools} == {MAX_READ_BYTES}
    assert relay(first_read).max_append_bytes == RESPONSE_READ_BYTES

    spools[0].close()
    assert relay(first_read).max_append_bytes == MAX_READ_BYTES


async def test_responses_leave_half_of_the_space_to_requests(tmp_path: Path) -> None:
    storage = SpoolStorage(tmp_path, 4 * BLOCK_BYTES, mock.Mock())
    for is_response in (True, False):
        assert [storage.try_reserve_block(is_response=is_response) for _ in range(3)] == [True, True, False]
