"""The effects that the end of a request has on its replica."""

import pytest

from loadbalancer import errors
from loadbalancer.proxy.core.outcomes import classify, record
from loadbalancer.proxy.message.grpc import GrpcStatus, to_health_status
from loadbalancer.routing.upstream import Upstream


@pytest.mark.parametrize(
    ("result", "facts", "expected"),
    [
        (404, {}, "success"),
        (200, {"is_background": True}, "success"),
        (200, {"predates_stall": True}, "success"),
        (200, {"is_background": True, "predates_stall": True}, ""),
        (500, {"is_background": True, "predates_stall": True}, "penalty failure"),
        (429, {}, "penalty success"),
        (to_health_status(GrpcStatus.RESOURCE_EXHAUSTED), {}, "penalty success"),
        (500, {}, "penalty failure"),
        (500, {"seconds": 2}, "penalty failure unanswered"),
        (500, {"has_failed_before": True}, ""),
        (None, {}, "penalty unanswered"),
        (None, {"seconds": 2}, "penalty unanswered overdue"),
        (errors.UpstreamTimeoutError(""), {}, "penalty failure unanswered overdue"),
        (errors.UpstreamTimeoutError(""), {"is_responding": True}, "penalty failure"),
        (errors.UpstreamClosedError(""), {}, "penalty failure"),
        (errors.UpstreamClosedError(""), {"has_failed_before": True}, ""),
        (errors.UpstreamRefusedError(""), {"has_failed_before": True}, "penalty refusal"),
        (errors.UpstreamUnprocessedError(""), {}, ""),
        (errors.UpstreamProtocolError(""), {}, "penalty"),
        (errors.UpstreamOvertakenError(""), {"is_merely_slow": True}, "penalty"),
        (errors.UpstreamOvertakenError(""), {"is_on_probation": True}, "unanswered overdue"),
    ],
    ids=repr,
)
def test_effects(result, facts, expected):
    upstream, refusals = Upstream("S1", 1, "127.0.0.1", 1), []
    upstream.on_refusal = lambda: refusals.append(True)

    record(upstream, classify(result, **facts), float)

    effects = {
        "penalty": upstream.penalty,
        "success": upstream.successes,
        "failure": upstream.failures,
        "unanswered": upstream.work.stall.unanswered,
        "overdue": upstream.work.stall.overdue,
        "refusal": refusals,
    }
    assert [name for name, effect in effects.items() if effect] == expected.split()
