"""gRPC calls through the load balancer, with grpcio as the client and the server."""

import os
import re
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from loadbalancer.api.error_codes import ERROR_CODE_HEADER, ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.clock import ManualClock
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually
from tests.support.raw import send_and_read_all
from tests.support.variants import H2C

pytestmark = pytest.mark.conformance


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The file in which the replicas log each call."""
    path = tmp_path_factory.mktemp("grpc") / "calls"
    path.touch()
    return path


@pytest.fixture(scope="module")
def lb(lane: str, log: Path) -> Iterator[LoadBalancer]:
    options = ("--lane", lane, *H2C, "--env", f"GRPC_LOG={log}", "--policy", "round-robin")
    # Tests that provoke errors must not take a replica out of rotation for the tests that follow.
    with LoadBalancer(*options, "--retry-on", "idempotency-key", "--eject-after", "0", replicas=2) as running:
        yield running


@pytest.fixture
def channel(lb: LoadBalancer) -> Iterator[grpc.Channel]:
    # By default, the channels of one process share a connection.
    with grpc.insecure_channel(f"127.0.0.1:{lb.port}", [("grpc.use_local_subchannel_pool", 1)]) as made:
        yield made


def call_unary(channel: grpc.Channel, message: bytes, timeout: float = WAIT_TIMEOUT) -> bytes:
    response = channel.unary_unary("/test.Calls/One")(message, timeout=timeout)
    assert isinstance(response, bytes)
    return response


@pytest.mark.smoke
def test_unary_call_with_metadata(channel: grpc.Channel) -> None:
    call = channel.unary_unary("/test.Calls/One")
    response, outcome = call.with_call(b"hello", timeout=WAIT_TIMEOUT, metadata=(("x-asked", "!"),))
    assert response == b"olleh!"
    assert outcome.code() is grpc.StatusCode.OK
    assert dict(outcome.trailing_metadata()) == {"x-sum": "5"}


@pytest.mark.parametrize("size", [0, 100_000])
def test_server_streaming(channel: grpc.Channel, size: int) -> None:
    """gRPC clients send a ping for each message that they receive, which must not count as a flood."""
    responses = channel.unary_stream("/test.Calls/ManyOut")(b"500 %d" % size, timeout=WAIT_TIMEOUT)
    assert [len(response) - size for response in responses] == [len(str(index)) for index in range(500)]


def test_client_streaming(channel: grpc.Channel) -> None:
    messages = (b"x" * 20_000 for _ in range(500))
    assert channel.stream_unary("/test.Calls/ManyIn")(messages, timeout=WAIT_TIMEOUT) == b"10000000"


def test_bidirectional_streaming(channel: grpc.Channel) -> None:
    """Each message is sent only after the response to the previous one."""
    answered = threading.Semaphore(1)

    def ask() -> Iterator[bytes]:
        for index in range(20):
            assert answered.acquire(timeout=WAIT_TIMEOUT)
            yield b"m%d" % index

    got = []
    for response in channel.stream_stream("/test.Calls/Both")(ask(), timeout=WAIT_TIMEOUT):
        got.append(response)
        answered.release()
    assert got == [b"M%d" % index for index in range(20)]


@pytest.mark.parametrize("before", [[], [b"a" * 20_000]], ids=["at once", "after a message"])
def test_early_server_close_keeps_status(channel: grpc.Channel, before: list[bytes]) -> None:
    for _ in range(30):
        messages = iter([*before, b"enough", *[bytes(10_000)] * 500])
        with pytest.raises(grpc.RpcError) as raised:
            list(channel.stream_stream("/test.Calls/Both")(messages, timeout=WAIT_TIMEOUT))
        assert raised.value.code() is grpc.StatusCode.OUT_OF_RANGE, raised.value.details()


def test_calls_on_one_connection_are_balanced(channel: grpc.Channel) -> None:
    assert {call_unary(channel, b"name") for _ in range(12)} == {b"Server-1", b"Server-2"}


def test_error_status_passes_unchanged(channel: grpc.Channel, lb: LoadBalancer) -> None:
    with pytest.raises(grpc.RpcError) as raised:
        call_unary(channel, b"refuse it")
    error = raised.value
    assert error.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert error.details() == "not so, 100 % it"
    assert dict(error.trailing_metadata())["x-detail-bin"] == b"\0\xff"
    counted = 'lb_grpc_calls_total{code="FAILED_PRECONDITION"}'
    eventually(lambda: counted in lb.call("GET", "/lb/metrics").body.decode(), "the call is counted")


def test_retries_unavailable_call_with_idempotency_key(channel: grpc.Channel) -> None:
    call = channel.unary_unary("/test.Calls/One")
    for number in range(6):
        key = (("idempotency-key", str(number)),)
        assert call(b"busy Server-1", timeout=WAIT_TIMEOUT, metadata=key) == b"1-revreS ysub"
    with pytest.raises(grpc.RpcError, match="not now, says Server-"):
        call_unary(channel, b"busy")


def test_forwards_deadline(channel: grpc.Channel) -> None:
    assert 50 < float(call_unary(channel, b"left", timeout=100)) <= 100


def test_an_expired_deadline_ends_the_call_at_the_replica(lane: str, tmp_path: Path) -> None:
    log = tmp_path / "calls"
    log.touch()
    lb = LoadBalancer("--lane", lane, *H2C, "--env", f"GRPC_LOG={log}", replicas=1)
    clock = ManualClock(lb)
    with lb, grpc.insecure_channel(f"127.0.0.1:{lb.port}") as channel:
        call = channel.unary_unary("/test.Calls/One").future(b"wait deadline", timeout=3600)
        eventually(lambda: " begun wait deadline" in log.read_text(), "the replica has the call")
        clock.advance(3000)
        assert lb.state()["Server-1"]["in_flight"] == 1, "the deadline replaces the response timeout"
        clock.advance(1000)
        assert call.code() is grpc.StatusCode.UNAVAILABLE  # The client's own deadline has not expired.
        limit = re.search(r"([\d.]+) s\b", call.details() or "")
        assert limit is not None
        assert 3000 < float(limit[1]) < 4000, "the error names the deadline, which the client has rounded"
        eventually(lambda: " gone wait deadline" in log.read_text(), "the replica knows that it is over")


def test_a_cancelled_call_ends_at_the_replica(channel: grpc.Channel, log: Path) -> None:
    call = channel.unary_unary("/test.Calls/One").future(b"wait cancel", timeout=3600)
    eventually(lambda: " begun wait cancel" in log.read_text(), "the replica has the call")
    call.cancel()
    eventually(lambda: " gone wait cancel" in log.read_text(), "the replica knows that it is over")


def test_http1_client_reaches_grpc_replica(lb: LoadBalancer) -> None:
    head = b"POST /test.Calls/One HTTP/1.1\r\nHost: x\r\nContent-Type: application/grpc\r\n"
    head += b"TE: trailers\r\nConnection: TE, close\r\nContent-Length: 7\r\n\r\n"
    response = send_and_read_all(lb, head + b"\0\0\0\0\2ab")
    assert response.startswith(b"HTTP/1.1 200 OK\r\n")
    assert b"\r\n\0\0\0\0\2ba\r\n" in response
    assert b"\r\ngrpc-status: 0\r\n" in response[response.index(b"\r\n0\r\n") :]


def test_killed_replica_loses_no_idempotent_call() -> None:
    """One of two replicas is killed. Half of the clients mark their calls as retryable."""
    failed: dict[int, list[grpc.StatusCode]] = {name: [] for name in range(4)}
    done: list[int] = []
    stop = threading.Event()

    def ask(port: int, name: int) -> None:
        with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.use_local_subchannel_pool", 1)]) as channel:
            call = channel.unary_unary("/test.Calls/One")
            while not stop.is_set():
                key = (("idempotency-key", f"{name}-{len(done)}"),) if name % 2 else ()
                try:
                    call(b"hello", timeout=WAIT_TIMEOUT, metadata=key)
                    done.append(name)
                except grpc.RpcError as error:
                    failed[name].append(error.code())

    with LoadBalancer(*H2C, "--retry-on", "idempotency-key", "--policy", "round-robin", replicas=2) as lb:
        threads = [threading.Thread(target=ask, args=(lb.port, name)) for name in failed]
        for thread in threads:
            thread.start()
        eventually(lambda: len(done) > 50, "calls are answered")
        mark = lb.mark()
        os.kill(lb.pid("Server-2"), signal.SIGKILL)
        lb.wait_for(LogCode.REPLICA_UP, after=mark, replica="Server-2")
        before, lost = len(done), [*failed[0], *failed[2]]
        eventually(lambda: len(done) > before + 50, "calls are answered again")
        stop.set()
        for thread in threads:
            thread.join(WAIT_TIMEOUT)
    assert (failed[1], failed[3]) == ([], [])
    # A replica that is being killed may still accept a call on another connection.
    assert {*lost} <= {grpc.StatusCode.UNAVAILABLE}, "only calls that the killed replica had"
    assert [*failed[0], *failed[2]] == lost, "and none after its replacement"


def test_no_replica_returns_unavailable() -> None:
    with (
        LoadBalancer(*H2C, replicas=0) as lb,
        grpc.insecure_channel(f"127.0.0.1:{lb.port}") as channel,
        pytest.raises(grpc.RpcError) as raised,
    ):
        call_unary(channel, b"hello")
    assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
    assert raised.value.details()
    assert dict(raised.value.trailing_metadata())[ERROR_CODE_HEADER.lower()] == ErrorCode.NO_HEALTHY_REPLICA


def test_broken_key_does_not_eject_a_replica_that_completes_streams() -> None:
    """The success of such a call arrives in its trailers, after the response has begun."""

    def complete_stream(channel: grpc.Channel, key: str) -> None:
        has_response = threading.Event()

        def ask() -> Iterator[bytes]:
            yield b"hello"
            assert has_response.wait(WAIT_TIMEOUT)

        call = channel.stream_stream("/test.Calls/Both")
        for _ in call(ask(), timeout=WAIT_TIMEOUT, metadata=(("x-request-id", key),)):
            has_response.set()

    def fail(channel: grpc.Channel) -> str:
        call = channel.unary_unary("/test.Calls/One")
        with pytest.raises(grpc.RpcError) as raised:
            call(b"busy", timeout=WAIT_TIMEOUT, metadata=(("x-request-id", "broken"),))
        return raised.value.details().split()[-1]

    with LoadBalancer(*H2C, replicas=2) as lb, grpc.insecure_channel(f"127.0.0.1:{lb.port}") as channel:
        for index in range(30):
            complete_stream(channel, f"user-{index}")

        replicas = {fail(channel) for _ in range(60)}

    assert replicas in ({"Server-1"}, {"Server-2"})
