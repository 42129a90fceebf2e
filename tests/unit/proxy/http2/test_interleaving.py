"""Many HTTP/2 clients with concurrent streams, interleaved in random order, in virtual time.

Each stream gets exactly the response to its request, whichever HTTP version the replicas use. When replicas
abort connections or stop responding, it gets that response, a part of it, or an error. No request leaks
state.
"""

import random
from collections import Counter
from contextlib import ExitStack
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from loadbalancer.proxy.downstream.http2 import Http2DownstreamConnection
from loadbalancer.proxy.http2 import client, stream, stream_table
from loadbalancer.proxy.http2.connection import Http2ConnectionState
from loadbalancer.proxy.http2.frames import PREFACE
from loadbalancer.proxy.transport.batching import BATCHING_THRESHOLD
from loadbalancer.proxy.upstream import http2_pool
from loadbalancer.proxy.upstream.http2 import Http2UpstreamConnection
from tests.support.fleet.fakes import advance_time, run
from tests.support.proxy.echo_peers import RESPONSE_KINDS, EchoReplica, ReceivedRequest
from tests.support.proxy.http2_frames import SETTINGS, frame, headers, uint32
from tests.support.proxy.http2_frames import WINDOW as WINDOW_UPDATE
from tests.support.proxy.http2_peers import Action, Http2Client, Http2Peer, Http2Replica, PlannedRequest
from tests.support.proxy.rig import FakeTransport, ProxyRig, proxy_rig

BODIES = [b"", b"hello", b"GET /admin HTTP/1.1\r\nHost: x\r\n\r\n", b"x" * 9_000, b"x" * 150_000]

WINDOW, HELD_ABOVE = 65_535, 8_000
"""Reduced proxy limits, so that test bodies reach them. `WINDOW` is also HTTP/2's initial window size."""


@st.composite
def request_plans(draw: st.DrawFn, client: int) -> list[PlannedRequest]:
    """Draw the requests of one client."""
    made = []
    for place in range(draw(st.integers(1, 6))):
        method = draw(st.sampled_from([b"GET", b"GET", b"POST", b"POST", b"PUT", b"HEAD"]))
        kind = draw(st.sampled_from([*RESPONSE_KINDS, b"huge"]))
        target = b"/c%dr%d/%b" % (client, place, kind)
        body = draw(st.sampled_from(BODIES)) if method in (b"POST", b"PUT") else b""
        tells_length = bool(body) and draw(st.booleans())
        # h2 does not expect an informational response after it has cancelled the request.
        cancelled = kind != b"hint" and draw(st.integers(0, 5)) == 5
        made.append(PlannedRequest(method, target, body, tells_length, cancelled))
    return made


class Simulation:
    """The clients and the replicas of one proxy.

    Args:
        http2: Whether the replicas use HTTP/2.
        faults: The probability that a replica fails instead of taking an action.
    """

    def __init__(self, seed: int, *, http2: bool, faults: float) -> None:
        self.chance = random.Random(seed)
        self.http2 = http2
        self.faults = faults
        self.seen: list[ReceivedRequest] = []
        """The requests that the replicas received."""
        self._clients: list[Http2Client] = []
        self._replicas: list[EchoReplica | Http2Replica] = []
        self._held: list[FakeTransport] = []
        """The transports on which the proxy's writes are paused."""

    async def run(self, made: list[list[PlannedRequest]]) -> None:
        """Run until no peer can act, and check for leaks."""
        options: dict[str, Any] = {
            "upstream_protocol": "h2c" if self.http2 else "http1",
            "queue_timeout": 5 if self.faults else 60,
        }
        if self.faults:
            options["response_timeout"] = 3
        async with proxy_rig(replicas=2, **options) as lane:
            lane.on_open = self._accept
            lane.add_in_flight(self.chance.choice([0, BATCHING_THRESHOLD, BATCHING_THRESHOLD + 1]))
            if self.http2:
                lane.use_fake_http2_transports()
            for plan in made:
                window = self.chance.choice([1_000, 65_535])
                self._clients.append(Http2Client(lane.connect_client(), self.chance, window, plan))
            await self._play()
            await advance_time(0.2)  # Let the proxy flush buffered responses.
            assert_no_leaks(lane, [client.wire for client in self._clients])
            for each in self._clients:
                each.wire.disconnect()
            assert lane.server.counters.open_connections["http2"] == 0

    def _accept(self, wire: FakeTransport) -> None:
        if self.http2:
            self._replicas.append(Http2Replica(wire, self.chance, self.seen, self.faults))
        else:
            replica = EchoReplica(wire, self.seen)
            wire.on_write = replica.read
            self._replicas.append(replica)

    async def _play(self) -> None:
        chance, idle = self.chance, 0
        while idle < 30:
            move = self._next()
            if move is None:
                idle += 1
                self._hold_or_release(release=True)
                await advance_time(1 if self.faults and idle > 12 else 0)
                continue
            idle = 0
            move()
            if chance.random() < 0.2:
                await advance_time(chance.choice([0, 0, 0, 0.06]))
            if chance.random() < 0.02:
                self._hold_or_release(release=False)

    def _next(self) -> Action | None:
        """Pick a random action of a random peer, or return None if no peer can act."""
        peers = [*self._clients, *self._replicas]
        first = self.chance.randrange(len(peers))
        for peer in peers[first:] + peers[:first]:
            if isinstance(peer, Http2Peer):
                moves = peer.possible_actions()
            else:
                moves = [partial(peer.send_packet, self.chance)] if peer.outbox and peer.wire.open else []
            if moves and not isinstance(peer, Http2Client) and self.chance.random() < self.faults:
                return partial(peer.fail, self.chance)
            if moves:
                return self.chance.choice(moves)
        return None

    def _hold_or_release(self, *, release: bool) -> None:
        """Pause or resume writes to a peer, to simulate a slow reader."""
        if self._held or release:
            for wire in self._held:
                if not wire.lost:
                    wire.protocol.resume_writing()
            self._held = []
            return
        wire = self.chance.choice([*self._clients, *self._replicas]).wire
        if not wire.lost:
            wire.protocol.pause_writing()
            self._held = [wire]


def assert_no_leaks(lane: ProxyRig, clients: list[FakeTransport]) -> None:
    """Check that no connection retains a request, and that all flow-control windows are restored."""
    for wire in clients:
        assert isinstance(wire.protocol, Http2DownstreamConnection)
        assert not wire.protocol._sessions
        assert_state_is_idle(wire.protocol.machine)
    for wire in lane.upstream_transports:
        if isinstance(wire.protocol, Http2UpstreamConnection):
            assert (wire.protocol.active_streams, wire.protocol._streams) == (0, {})
            if not wire.lost:
                assert_state_is_idle(wire.protocol.machine)
    assert not lane.server.buffering
    assert not lane.server._tasks


def assert_state_is_idle(side: Http2ConnectionState) -> None:
    windows = side.streams
    assert windows.open == {}
    assert windows._receive_window + windows._pending_credit == windows._window, "bytes were not given back"
    assert not side.output.has_data
    assert not side.output._blocked


def simulate(
    made: tuple[list[PlannedRequest], ...], seed: int, *, http2: bool, faults: float = 0.0
) -> list[ReceivedRequest]:
    """Run all clients concurrently, and return the requests that the replicas received."""
    play = Simulation(seed, http2=http2, faults=faults)
    with ExitStack() as smaller:
        smaller.enter_context(
            patch.object(http2_pool, "MAX_CONNECTIONS", 2)
        )  # Makes requests wait for a slot.
        for module in (client, stream, stream_table):
            smaller.enter_context(patch.object(module, "STREAM_WINDOW_BYTES", WINDOW))
        smaller.enter_context(patch.object(stream, "HIGH_WATER_BYTES", HELD_ABOVE))
        run(play.run([*made]))
    return play.seen


PHASES = [Phase.explicit, Phase.reuse, Phase.generate]
"""Shrinking is off: it takes minutes, and the same seed gives a different schedule for a smaller example."""

client_plans = st.integers(1, 3).flatmap(lambda count: st.tuples(*map(request_plans, range(count))))


@pytest.mark.slow
@pytest.mark.parametrize("http2", [False, True], ids=["http1", "h2c"])
@settings(phases=PHASES)
@given(client_plans, st.integers(0, 1 << 30))
def test_interleaved_streams_get_own_responses(
    http2: bool, made: tuple[list[PlannedRequest], ...], seed: int
) -> None:
    seen = Counter(simulate(made, seed, http2=http2))
    sent: Counter[ReceivedRequest] = Counter()
    for one in (one for plan in made for one in plan):
        request = one.method, one.target, b"" if one.target.endswith(b"/early") else one.body
        if one.is_reset:
            assert one.cancelled
            assert one.expected.startswith(one.content)
            del seen[request]
            continue
        assert (one.status, one.id) == (b"204" if one.target.endswith(b"/empty") else b"200", one.target)
        assert one.is_complete
        assert one.content == one.expected
        sent[request] += 1
    assert seen == sent


PROXY_ERROR_STATUSES = (b"502", b"503", b"504")
"""Statuses of the load balancer's own responses."""


@pytest.mark.slow
@pytest.mark.parametrize("http2", [False, True], ids=["http1", "h2c"])
@settings(phases=PHASES)
@given(client_plans, st.integers(0, 1 << 30))
def test_streams_get_response_or_error_when_replicas_fail(
    http2: bool, made: tuple[list[PlannedRequest], ...], seed: int
) -> None:
    seen = simulate(made, seed, http2=http2, faults=0.05)
    for one in (one for plan in made for one in plan):
        assert one.is_complete or one.is_reset, "the stream has ended"
        if one.id:
            assert one.id == one.target, "the answer to another request"
            assert one.content == one.expected if one.is_complete else one.expected.startswith(one.content)
        else:
            assert one.status in PROXY_ERROR_STATUSES or one.is_reset
    writes = Counter(target for method, target, _ in seen if method == b"POST")
    assert all(times == 1 for times in writes.values()), "a request that may not be repeated was repeated"


@pytest.mark.virtual_time
async def test_slow_reader_is_not_timed_out() -> None:
    async with proxy_rig() as proxy:
        proxy.add_idle_connection()
        client = proxy.connect_client()
        client.send(PREFACE + frame(SETTINGS) + frame(WINDOW_UPDATE, payload=uint32(1 << 24)) + headers(1))
        await proxy.settle()
        proxy.upstream_transports[0].send(b"HTTP/1.1 200 OK\r\nContent-Length: 60000\r\n\r\n" + bytes(30_000))
        client.protocol.pause_writing()
        proxy.upstream_transports[0].send(bytes(30_000))
        client.on_write = lambda data: client.protocol.pause_writing()
        connection = client.protocol
        assert isinstance(connection, Http2DownstreamConnection)
        proxy.server.now += 0.9 * proxy.server.limits.idle_timeout
        connection.resume_writing()  # the client has taken the first half, and the second fills its buffer
        proxy.server.previous_tick = proxy.server.now = (
            proxy.server.now + 0.9 * proxy.server.limits.idle_timeout
        )
        connection.handle_timeout()
        assert not client.closed
        proxy.server.previous_tick = proxy.server.now = (
            proxy.server.now + 0.9 * proxy.server.limits.idle_timeout
        )
        connection.handle_timeout()
        assert client.closed
