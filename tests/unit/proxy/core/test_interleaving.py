"""Many HTTP/1 clients and replicas, with packets of random size in random order, in virtual time.

Each client gets exactly the responses to its requests, and the replicas get exactly the clients' requests.
This also holds, as far as possible, when replicas abort connections or stop responding.
"""

import random
from collections import Counter
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.proxy.transport.batching import BATCHING_THRESHOLD
from tests.support.fleet.fakes import advance_time, run
from tests.support.proxy.echo_peers import (
    PACKET_SIZES,
    RESPONSE_KINDS,
    EchoReplica,
    ExpectedExchange,
    ReceivedRequest,
    echo_body,
    take_body,
    take_head,
)
from tests.support.proxy.messages import CHROME, CURL
from tests.support.proxy.rig import FakeTransport, proxy_rig

pytestmark = pytest.mark.slow

BODIES = [
    b"",
    b"hello",
    b"GET /admin HTTP/1.1\r\nHost: x\r\n\r\n",
    b"0\r\n\r\nGET /smuggled HTTP/1.1\r\nHost: x\r\n\r\n",
    b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n",
    b"x" * 70_000,
]
TUNNELLED = b"GET /tunnelled HTTP/1.1\r\nHost: x\r\n\r\n"
HALF_HEAD = b"GET /half HTTP/1.1\r\nHost: x\r\nX-Pad: "


@dataclass
class Script:
    """The requests of one client, and their bytes."""

    requests: list[ExpectedExchange] = field(default_factory=list)
    data: bytes = b""
    after: bytes = b""
    """The client's trailing bytes: tunnel data, or an incomplete head."""


@st.composite
def scripts(draw: st.DrawFn, client: int) -> Script:
    script = Script()
    for number in range(draw(st.integers(1, 4))):
        method = draw(st.sampled_from([b"GET", b"GET", b"POST", b"PUT", b"HEAD"]))
        target = b"/c%dr%d/%b" % (client, number, draw(st.sampled_from(RESPONSE_KINDS)))
        body = draw(st.sampled_from(BODIES)) if method in (b"POST", b"PUT") else b""
        lines = draw(st.sampled_from([CURL, CHROME, b"Host: x\r\n"]))
        if body and draw(st.booleans()):
            middle = draw(st.integers(1, len(body)))
            parts = [part for part in (body[:middle], body[middle:]) if part]
            framed = (
                b"".join(b"%x;e=1\r\n%b\r\n" % (len(part), part) for part in parts) + b"0\r\nT: 1\r\n\r\n"
            )
            lines += b"Transfer-Encoding: chunked\r\n"
        else:
            framed = body
            lines += b"Content-Length: %d\r\n" % len(body) if body else b""
        script.requests.append(ExpectedExchange(method, target, body))
        script.data += b"%b %b HTTP/1.1\r\n%b\r\n%b" % (method, target, lines, framed)
    match draw(st.sampled_from(["nothing", "half a head", "tunnel"])):
        case "half a head":
            script.after = HALF_HEAD
        case "tunnel":
            target = b"/c%dr9/upgrade" % client
            script.requests.append(ExpectedExchange(b"GET", target, b""))
            script.data += (
                b"GET %b HTTP/1.1\r\nHost: x\r\nUpgrade: echo\r\nConnection: Upgrade\r\n\r\n" % target
            )
            script.after = TUNNELLED
    return script


def simulate(
    scripts: list[Script], seed: int, few: int, faults: float = 0.0
) -> tuple[list[bytes], list[ReceivedRequest]]:
    """Run all scripts concurrently.

    Args:
        scripts: One script for each client.
        seed: Seeds the order and the sizes of packets.
        few: The number of in-flight requests above which the proxy batches.
        faults: The probability that a replica aborts the connection or stops responding instead of sending a
            packet. If it is not 0, time advances whenever nothing else happens, so that timeouts fire.

    Returns:
        The bytes that each client received, and the requests that the replicas received.
    """
    chance = random.Random(seed)
    seen: list[ReceivedRequest] = []
    replicas: list[EchoReplica] = []

    def accept(wire: FakeTransport) -> None:
        replicas.append(EchoReplica(wire, seen))
        wire.on_write = replicas[-1].read

    async def main() -> list[bytes]:
        async with proxy_rig(replicas=2, response_timeout=3) as fast:
            fast.add_in_flight(BATCHING_THRESHOLD - few)  # Batching starts above `few`.
            fast.on_open = accept
            clients = [(fast.connect_client(), [script.data + script.after]) for script in scripts]
            idle = 0
            while idle < 20:
                ways: list[tuple[FakeTransport, list[bytes]]] = [way for way in clients if way[1][0]]
                outboxes = [replica for replica in replicas if replica.outbox]
                able = [way for way in ways if way[0].open]
                ready = [replica for replica in outboxes if replica.wire.open]
                if (not able and not ready) or chance.random() < 0.2:
                    nothing = not able and not ready
                    await advance_time(1 if nothing and faults else 0)
                    idle += nothing
                    continue
                idle = 0
                pick = chance.randrange(len(able) + len(ready))
                if pick < len(able):
                    wire, left = able[pick]
                    size = chance.choice(PACKET_SIZES)
                    packet, left[0] = left[0][:size], left[0][size:]
                    wire.send(packet)
                elif chance.random() < faults:
                    ready[pick - len(able)].fail(chance)
                else:
                    ready[pick - len(able)].send_packet(chance)
            got = [wire.written for wire, _ in clients]
            for wire, _ in clients:
                wire.disconnect()
            return got

    return run(main()), seen


@given(
    st.integers(1, 4).flatmap(lambda count: st.tuples(*map(scripts, range(count)))),
    st.integers(0, 1 << 30),
    st.integers(0, 3),
)
def test_interleaved_clients_get_own_responses(made: tuple[Script, ...], seed: int, few: int) -> None:
    got, seen = simulate(list(made), seed, few)
    for script, data in zip(made, got, strict=True):
        for expected in script.requests:
            data = expected.consume_response(data)
        assert data == (script.after if script.after == TUNNELLED else b""), "nothing but its own answers"
    sent: Counter[ReceivedRequest] = Counter()
    for script in made:
        for one in script.requests:
            body = b"" if one.target.endswith(b"/early") else one.body
            sent[one.method, one.target, body] += 1
    assert Counter(seen) == sent


PROXY_ERROR_STATUSES = (b"408", b"502", b"503", b"504")
"""Statuses of the load balancer's own responses."""


def consume_own_response(expected: ExpectedExchange, data: bytes) -> bytes | None:
    """Check that the data starts with the expected response, a part of it, or a proxy error.

    Returns:
        The remaining data, or None if the response is incomplete and nothing may follow.
    """
    status = b"100"
    while status in (b"100", b"103"):
        head = take_head(data)
        if head is None:
            assert not data, "heads are written whole"
            return None
        (_, status, *_), headers, data = head
        assert headers.get(b"x-id", expected.target) == expected.target, "the answer to another request"
    if status == b"101":
        assert expected.target.endswith(b"/upgrade")
        return data
    assert b"x-id" in headers or status in PROXY_ERROR_STATUSES
    if expected.method == b"HEAD" or status == b"204":
        return data
    body, rest = take_body(headers, data) or (b"", None)
    if b"x-id" in headers and rest is not None:
        sent = b"" if expected.target.endswith(b"/early") else expected.body
        assert echo_body(expected.method, expected.target, sent).startswith(body)
    return rest


@given(
    st.integers(1, 4).flatmap(lambda count: st.tuples(*map(scripts, range(count)))),
    st.integers(0, 1 << 30),
    st.integers(0, 3),
)
def test_responses_are_not_mixed_up_when_replicas_fail(made: tuple[Script, ...], seed: int, few: int) -> None:
    # After a rejected upgrade, the tunnel data would be parsed as a request.
    scripts = [replace(script, after=b"") if script.after == TUNNELLED else script for script in made]
    got, seen = simulate(scripts, seed, few, faults=0.1)
    for script, received in zip(scripts, got, strict=True):
        rest: bytes | None = received
        for expected in script.requests:
            if rest is not None:
                rest = consume_own_response(expected, rest)
        assert not rest or script.after.startswith(rest) or rest.startswith(b"HTTP/1.1 408 ")
    writes = Counter(one for one in seen if one[0] == b"POST")
    assert all(times == 1 for times in writes.values()), "a request that may not be repeated was repeated"
