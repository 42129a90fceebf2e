"""Autoscaling and scale to zero with real requests, on both lanes and with proxy processes."""

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from typing import Any

import pytest
from websockets.asyncio.client import connect

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.rules.autoscale_policy import ScalingCause
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, replica_command
from tests.support.variants import VARIANTS

OPTIONS = (
    *("--command", replica_command("sessions"), "--target-concurrency", "2", "--min-replicas", "0"),
    *("--scale-window", "3", "--panic-window", "1", "--sleep-after", "1", "--max-replicas", "4"),
)


@pytest.fixture(scope="module", params=VARIANTS)
def lb(request: pytest.FixtureRequest) -> Iterator[LoadBalancer]:
    with LoadBalancer(*OPTIONS, *VARIANTS[request.param], replicas=1) as running:
        if request.param == "workers":
            running.wait_for(LogCode.WORKERS_READY)  # Perhaps the service sleeps already.
        yield running


def get_scaling(lb: LoadBalancer) -> dict[str, Any]:
    message: dict[str, Any] = lb.call("GET", "/lb/scaling").json["message"]
    return message


def wait_until_asleep(lb: LoadBalancer) -> None:
    eventually(lambda: get_scaling(lb)["state"] == "asleep" and not lb.state(), "the service sleeps")


@pytest.mark.smoke
def test_a_request_wakes_the_service(lb: LoadBalancer) -> None:
    wait_until_asleep(lb)
    assert lb.call("GET", "/lb/health").json["message"] == "asleep: a request wakes the service"
    assert lb.members() == []
    mark = lb.mark()
    assert lb.call("GET", "/x").status == 200
    scaled = lb.wait_for(LogCode.REPLICAS_SCALED, after=mark, before=0)
    assert (scaled["after"], scaled["reason_code"]) == (1, ScalingCause.WOKEN_BY_REQUEST)


async def test_scales_with_open_tunnels(lb: LoadBalancer) -> None:
    async with AsyncExitStack() as tunnels:
        first, *_ = [
            await tunnels.enter_async_context(
                connect(f"ws://127.0.0.1:{lb.port}/ws", open_timeout=WAIT_TIMEOUT)
            )
            for _ in range(5)
        ]
        await asyncio.to_thread(eventually, lambda: get_scaling(lb)["had"] == 3, "N = 3 for five tunnels")
        assert await asyncio.to_thread(lambda: get_scaling(lb)["concurrency"]) == 5
        await asyncio.sleep(1.2)  # Longer than --sleep-after.
        await first.recv()
        await first.send("still here")
        assert await first.recv() == "still here"
        assert await asyncio.to_thread(lambda: get_scaling(lb)["wanted"]) == 3
    await asyncio.to_thread(wait_until_asleep, lb)


def test_manual_scaling_respects_limits(lb: LoadBalancer) -> None:
    wait_until_asleep(lb)
    assert lb.call("POST", "/add", {"n": 2}).status == 200
    rejected = lb.call("POST", "/add", {"n": 5})
    assert (rejected.status, rejected.error_code) == (400, ErrorCode.CAPACITY_EXCEEDED)

    def none_is_left() -> bool:
        if not (left := len(lb.members())):
            return True
        reply = lb.call("DELETE", "/rm", {"n": left})
        if reply.status == 200:
            return bool(reply.json["message"]["N"] == 0)
        assert len(lb.members()) < left, "nobody uses them, so some have left by themselves meanwhile"
        return False

    eventually(none_is_left, "N may be 0")
    with ThreadPoolExecutor(3) as clients:
        futures = [clients.submit(lb.call, "GET", "/x") for _ in range(3)]
        assert [future.result().status for future in futures] == [200, 200, 200]


def test_wake_timeout_gives_503() -> None:
    options = ("--command", "sleep 60", "--target-concurrency", "1", "--min-replicas", "0")
    with LoadBalancer(*options, "--wake-timeout", "0.5", "--queue-timeout", "0", replicas=0) as lb:
        assert lb.call("GET", "/lb/health").status == 200
        started_at = time.monotonic()
        reply = lb.call("GET", "/x")
        assert (reply.status, reply.headers["Retry-After"]) == (503, "1")
        assert reply.error_code is ErrorCode.WAKE_TIMEOUT
        assert time.monotonic() - started_at >= 0.5
        assert get_scaling(lb)["state"] == "waking"
