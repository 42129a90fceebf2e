"""An expired gRPC deadline counts like a client that has left, however the server reports it."""

import pytest
from h2.errors import ErrorCodes

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.routing.penalty import PenaltyCause
from tests.support.fleet.fakes import advance_time, run
from tests.support.fleet.site import running_site
from tests.support.grid.wires import GRPC_HEAD, GrpcConnection

CALL = (
    b"POST /shop/Slow HTTP/1.1\r\nHost: shop\r\nContent-Type: application/grpc\r\nTE: trailers\r\n"
    b"grpc-timeout: 2S\r\nContent-Length: 0\r\n\r\n"
)


def end_call(ending, after, *, has_begun=False):
    """Let a server end a call with a status, a reset or not at all. Return its upstream and the response."""

    async def body():
        async with running_site(None, spec=ServiceSpec(upstream_protocol="h2c")) as site:
            servers = {}

            def receive(upstream, wire, data):
                if upstream not in servers:
                    servers[upstream] = GrpcConnection(wire, lambda *_: None)
                servers[upstream].receive(data)

            site.respond = receive
            client = site.rig.connect_client()
            client.send(CALL)
            await advance_time(after)

            ((upstream, server),) = servers.items()
            if has_begun:
                server.h2.send_headers(1, GRPC_HEAD)
                server.flush()

            if isinstance(ending, ErrorCodes):
                server.h2.reset_stream(1, ending)
            elif ending is not None:
                fields = [*([] if has_begun else GRPC_HEAD), ("grpc-status", ending)]
                server.h2.send_headers(1, fields, end_stream=True)
            server.flush()

            await advance_time(3)
            return upstream, client.written

    return run(body())


@pytest.mark.parametrize(
    ("ending", "status"),
    [(ErrorCodes.CANCEL, 4), (ErrorCodes.NO_ERROR, 4), ("4", 4), ("1", 1), ("2", 2), (None, 14)],
)
def test_expired_call_is_abandoned(ending, status):
    upstream, response = end_call(ending, after=1.99)

    assert b"grpc-status: %d\r\n" % status in response
    assert (upstream.successes, upstream.failures, upstream.work.stall.overdue) == (0, 0, 1)
    assert upstream.penalty.cause is PenaltyCause.UNANSWERED


@pytest.mark.parametrize("ending", [ErrorCodes.CANCEL, "4"])
def test_stream_that_ends_at_its_deadline_says_nothing_about_the_replica(ending):
    upstream, response = end_call(ending, after=1.99, has_begun=True)

    assert b"grpc-status: 4\r\n" in response
    assert (upstream.successes, upstream.failures, upstream.penalty) == (0, 0, None)


@pytest.mark.parametrize("ending", [ErrorCodes.CANCEL, "2"])
def test_same_ending_before_the_deadline_is_a_failure(ending):
    upstream, _ = end_call(ending, after=0.5)

    assert upstream.failures == 1


def test_success_at_the_deadline_is_a_success():
    upstream, _ = end_call("0", after=1.99)

    assert (upstream.successes, upstream.penalty) == (1, None)
