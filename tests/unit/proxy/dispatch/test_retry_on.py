"""`retry-on`: which responses send a request to another replica, and what the client gets."""

import pytest
from pydantic import ValidationError

from loadbalancer.config.settings import Settings
from loadbalancer.proxy.dispatch.skew import MAX_HELD_BYTES
from loadbalancer.proxy.dispatch.sticky import compute_cookie_value
from loadbalancer.proxy.message.limits import ProxyLimits
from tests.support.proxy.rig import proxy_rig
from tests.support.proxy.skew import GET, respond, response

UNAVAILABLE = response(503, b"first")
PUT = b"PUT / HTTP/1.1\r\nHost: shop\r\nContent-Length: 4\r\n\r\nbody"


async def send(rig, request=GET):
    client = rig.connect_client()
    client.send(request)
    await rig.settle()
    return client


@pytest.mark.parametrize("lane", ["fast", "asgi"])
@pytest.mark.parametrize("status", [200, 503])
async def test_request_tries_one_more_replica(lane, status):
    async with proxy_rig(3, lane=lane, retry_on="502,503") as rig:
        client = await send(rig, PUT)
        await respond(rig, UNAVAILABLE[:-2], b"st")
        assert client.written == b""
        assert rig.upstream_transports[1].written.endswith(b"\r\n\r\nbody")

        await respond(rig, response(status, b"other"))
        assert client.written.startswith(b"HTTP/1.1 %d" % status)
        assert client.written.endswith(b"\r\n\r\nother")
        assert [upstream.failures for upstream in rig.upstreams] == [1, 0, 0]
        assert rig.server.accounting.metrics.counters.retries == {"status": 1}
        client.disconnect()


@pytest.mark.parametrize("fault", ["refuses", "closes", "garbles"])
async def test_client_gets_the_first_response_if_there_is_no_second(fault):
    async with proxy_rig(2, retry_on="503", queue_timeout=60) as rig:
        client = await send(rig)
        rig.refuses_connections = fault == "refuses"
        await respond(rig, UNAVAILABLE)
        if fault == "closes":
            rig.upstream_transports[1].disconnect()
        elif fault == "garbles":
            rig.upstream_transports[1].send(b"nonsense\r\n\r\n")

        await rig.settle()
        assert client.written.startswith(b"HTTP/1.1 503")
        assert client.written.endswith(b"first")


@pytest.mark.parametrize(
    ("options", "request_bytes", "first"),
    [
        ({"retry_on": ""}, GET, UNAVAILABLE),
        ({"replicas": 1}, GET, UNAVAILABLE),
        ({}, GET, response(500, b"first")),
        ({}, PUT.replace(b"PUT", b"POST"), UNAVAILABLE),
        ({}, GET, UNAVAILABLE.replace(b"X\r\n", b"X\r\nRetry-After: 1\r\n")),
        ({}, GET, UNAVAILABLE.replace(b": 5", b": %d" % (MAX_HELD_BYTES + 1))),
        ({"sticky": "seat"}, GET[:-2] + b"Cookie: seat=%b\r\n\r\n" % compute_cookie_value("S1"), UNAVAILABLE),
    ],
    ids=["off", "alone", "unlisted", "unsafe", "retry-after", "long", "sticky"],
)
async def test_other_responses_are_relayed(options, request_bytes, first):
    async with proxy_rig(**{"replicas": 2, "retry_on": "503", **options}) as rig:
        client = await send(rig, request_bytes)
        await respond(rig, first)
        assert client.written.endswith(b"first")
        assert len(rig.upstream_transports) == 1
        client.disconnect(ConnectionResetError())


async def test_half_of_the_budget_is_left_for_dropped_connections():
    async with proxy_rig(2, retry_on="503") as rig:
        dispatcher = rig.service.dispatcher
        client = await send(rig)
        for _ in range(50):
            dispatcher.try_spend_retry()

        await respond(rig, UNAVAILABLE)
        assert client.written.endswith(b"first")
        assert dispatcher.metrics.counters.retries_denied == 1
        assert dispatcher.try_spend_retry()


@pytest.mark.parametrize("failure", ["crash", "status"])
@pytest.mark.parametrize(
    ("retry_on", "header", "attempts"),
    [
        ([503, "Idempotency-Key"], b"Idempotency-Key: 1", 2),
        ([503], b"Idempotency-Key: 1", 1),
        ([503, "idempotency-key"], b"Idempotency-Key: ", 1),
        ([503, "idempotency-key"], b"Idempotency_Key: 1", 1),
    ],
)
async def test_post_is_repeated_only_with_a_key_that_its_service_honors(failure, retry_on, header, attempts):
    async with proxy_rig(2, retry_on=retry_on) as rig:
        await send(rig, b"POST / HTTP/1.1\r\nHost: shop\r\n%b\r\n\r\n" % header)
        if failure == "crash":
            rig.upstream_transports[0].disconnect()
            await rig.settle()
        else:
            await respond(rig, UNAVAILABLE)

        assert len(rig.upstream_transports) == attempts


@pytest.mark.parametrize("value", ["502, 503", [502, 503], ["502", "503"]])
def test_statuses_are_text_or_a_list(value):
    assert ProxyLimits.from_settings(Settings.model_validate({"retry_on": value})).retry_on == (502, 503)


@pytest.mark.parametrize("value", ["404", "5xx", "500-599", True, [503, 5030]])
def test_other_values_are_rejected(value):
    with pytest.raises(ValidationError, match="retry_on"):
        Settings.model_validate({"retry_on": value})
