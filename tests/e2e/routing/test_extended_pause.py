"""A request that waits at a proxy process while its pause is extended."""

import time
from concurrent.futures import ThreadPoolExecutor

from loadbalancer.api.error_codes import ErrorCode
from tests.support.harness import eventually
from tests.support.pauses import in_flight, paused, started

FIRST_PAUSE = 3.0


def test_request_times_out_with_its_first_pause() -> None:
    with started("workers") as lb, ThreadPoolExecutor(1) as clients:
        began = time.monotonic()
        with paused(lb, FIRST_PAUSE):
            waiting = clients.submit(lb.call, "GET", "/x")
            eventually(lambda: waiting.done() or in_flight(lb) == 1, "the request has met the first pause")
            assert lb.call("POST", "/lb/pause", {"seconds": 3000}).status == 200
            was_extended_in_time = time.monotonic() - began < FIRST_PAUSE
            reply = waiting.result()
            assert time.monotonic() - began >= FIRST_PAUSE
    # No test controls a proxy process's clock. If the first pause ran out before the extension, 200 is right
    # too.
    if was_extended_in_time or reply.status != 200:
        assert (reply.status, reply.error_code) == (503, ErrorCode.PAUSED)
