"""Handshakes wait for room in a listen backlog, in order, and leave no socket behind."""

import asyncio
import errno
import math
import socket

import pytest

from loadbalancer.net import handshake_queue
from loadbalancer.net.handshake_queue import DISTANT_PACE, LOCAL_PACE, NEAR_PACE, HandshakeQueue, choose_pace
from loadbalancer.net.sockets import get_round_trip, make_stream_socket
from tests.support.harness import WAIT_TIMEOUT

pytestmark = pytest.mark.linux("a full backlog drops handshakes")


@pytest.fixture
def listener():
    """A socket whose backlog holds one connection."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as sock:
        sock.setblocking(False)
        yield sock


@pytest.fixture
def sockets(monkeypatch):
    """All sockets that the queue has created."""
    created = []

    def make_socket(family):
        created.append(make_stream_socket(family))
        return created[-1]

    monkeypatch.setattr(handshake_queue, "make_stream_socket", make_socket)
    yield created
    for sock in created:
        sock.close()


def start_connects(queue, listener, count):
    return [asyncio.create_task(queue.connect(socket.AF_INET, listener.getsockname())) for _ in range(count)]


@pytest.mark.parametrize(
    ("round_trip", "pace"),
    [(0, LOCAL_PACE), (0.0003, NEAR_PACE), (0.05, DISTANT_PACE), (math.inf, DISTANT_PACE)],
)
def test_pace_follows_the_round_trip(round_trip, pace):
    assert choose_pace(round_trip) is pace


def test_only_a_connected_socket_has_a_round_trip(listener):
    with socket.socket() as sock:
        assert get_round_trip(sock) == math.inf
        sock.connect(listener.getsockname())
        assert 0 < get_round_trip(sock) < WAIT_TIMEOUT


async def test_burst_passes_a_small_backlog_in_order(listener, sockets):
    progress = []
    tasks = start_connects(HandshakeQueue(LOCAL_PACE, on_progress=lambda: progress.append(1)), listener, 30)

    async with asyncio.timeout(WAIT_TIMEOUT):
        for task in tasks:
            client, _ = await task
            accepted, address = await asyncio.get_running_loop().sock_accept(listener)
            accepted.close()
            assert address == client.getsockname()

    assert progress
    assert len(sockets) > 30, "dropped handshakes do not wait for the kernel's retransmission"
    assert sum(sock.fileno() >= 0 for sock in sockets) == 30


@pytest.mark.parametrize(("pace", "expected"), [(LOCAL_PACE, 1), (NEAR_PACE, 4), (DISTANT_PACE, 20)])
async def test_silent_server_gets_limited_handshakes_until_they_are_cancelled(
    listener, sockets, pace, expected
):
    with socket.create_connection(listener.getsockname()):
        queue = HandshakeQueue(pace)
        tasks = start_connects(queue, listener, 20)
        await asyncio.sleep(0)
        assert sum(sock.fileno() >= 0 for sock in sockets) == expected

        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    assert queue.is_empty()
    assert all(sock.fileno() < 0 for sock in sockets)


async def test_waiting_handshakes_are_refused_when_the_server_exits(listener):
    with socket.create_connection(listener.getsockname()):
        tasks = start_connects(HandshakeQueue(LOCAL_PACE), listener, 5)
        await asyncio.sleep(0)
        listener.close()
        errors = await asyncio.gather(*tasks, return_exceptions=True)

    assert [error.errno for error in errors] == [errno.ECONNREFUSED] * 5


async def test_handshake_respects_the_file_descriptor_budget(listener, sockets):
    tasks = start_connects(HandshakeQueue(LOCAL_PACE, may_use_fd=lambda _: False), listener, 1)
    [error] = await asyncio.gather(*tasks, return_exceptions=True)

    assert error.errno == errno.EMFILE
    assert sockets[0].fileno() < 0
