"""The reads that wait for a busy replica move only if another replica can serve them sooner."""

from functools import partial
from unittest import mock

import pytest

from loadbalancer.fleet.health.probe.prober import HeartbeatMiss
from loadbalancer.routing.server_kind import ServerKind
from tests.support.fleet.fakes import FakeBackend, advance_time, now, running_service
from tests.support.worker_rig import WorkerRig

pytestmark = pytest.mark.virtual_time


def send_reads(upstream, count):
    upstream.server_kind = ServerKind.WSGI
    reads = [mock.Mock() for _ in range(count)]
    for read in reads:
        upstream.work.held[read] = now()
        upstream.acquire()
    return reads


def move_read(read, source, pool):
    del source.work.held[read]
    source.release()
    send_reads(pool.snapshot.upstreams[0], 1)


def end_reads(upstream):
    for _ in range(len(upstream.work.held)):
        upstream.release()
    upstream.work.held.clear()


@pytest.mark.parametrize(
    ("other_work", "do_reads_move"),
    [("none", True), ("long polls", True), ("short queue", True), ("long queue", False)],
)
async def test_reads_move_unless_the_other_replica_has_a_long_queue_too(other_work, do_reads_move):
    backend = FakeBackend()
    async with running_service(backend, replicas=2) as (service, _):
        busy, other = service.pool.snapshot.upstreams

        async def probe(_host, port):
            if port == busy.port or (port == other.port and "queue" in other_work):
                await advance_time(1)
                return HeartbeatMiss("timed out", timed_out=True)
            return None

        backend.engine.probe = probe
        reads = send_reads(busy, 3)
        send_reads(other, 0 if other_work == "none" else 9)

        # A replica with a queue completes requests, so it stays in rotation even with late heartbeats.
        for _ in range(20):
            if busy not in service.pool.snapshot.upstreams:
                break
            if "queue" in other_work:
                other.record_answer(200)
            if other_work == "short queue":
                end_reads(other)
                send_reads(other, 9)
            await advance_time(0.5)

        assert service.pool.snapshot.upstreams == (other,)
        assert [read.move.called for read in reads] == [False, do_reads_move, do_reads_move]
        end_reads(busy)
        end_reads(other)


@pytest.mark.parametrize(
    ("own_reads", "can_move", "has_completed_one", "do_other_reads_move"),
    [(3, True, False, False), (3, True, True, True), (1, True, False, True), (3, False, False, True)],
)
async def test_temporary_replacement_takes_the_reads_of_its_own_replica_first(
    own_reads, can_move, has_completed_one, do_other_reads_move
):
    backend = FakeBackend()
    async with running_service(backend, replicas=2) as (service, _):
        first, second = service.pool.snapshot.upstreams

        async def probe(_host, port):
            if port in (first.port, second.port):
                await advance_time(1)
                return HeartbeatMiss("timed out", timed_out=True)
            return None

        backend.engine.probe = probe
        own, others = send_reads(first, own_reads), send_reads(second, 3)
        if can_move:
            for read in own:
                read.move.side_effect = partial(move_read, read, first, service.pool)
        await advance_time(15)

        (replacement,) = service.pool.snapshot.upstreams
        assert replacement.hostname == first.hostname
        if has_completed_one:
            replacement.record_answer(200)
        await advance_time(3)

        assert all(read.move.called for read in own[1:])
        assert [read.move.called for read in others] == [False, do_other_reads_move, do_other_reads_move]
        end_reads(replacement)
        end_reads(first)
        end_reads(second)


async def test_proxy_process_moves_reads_only_when_the_control_plane_says_so():
    pair = WorkerRig()
    reads, work = send_reads(pair.first(), 2), pair.known[0].work
    work.blocks = True

    for work.keeps_reads in (True, False):
        pair.send_rotation()
        pair.follower.shed()
        assert reads[1].move.called is not work.keeps_reads
