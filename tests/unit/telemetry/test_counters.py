"""The counts of proxy processes add up to those of one process."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import TypeAdapter

from loadbalancer.telemetry.counters import CONNECTION_KINDS, RETRY_REASONS, CounterDelta, Counters

STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("bytes"), st.integers(0, 9), st.integers(0, 9)),
        st.tuples(st.just("retry"), st.sampled_from(RETRY_REASONS), st.none()),
        st.tuples(st.just("call"), st.sampled_from(["OK", "UNAVAILABLE"]), st.none()),
        st.tuples(st.just("open"), st.sampled_from(CONNECTION_KINDS), st.integers(-3, 3)),
        st.tuples(st.just("lag"), st.floats(-0.1, 9), st.none()),
        st.tuples(st.just("report"), st.none(), st.none()),
    ),
    max_size=40,
)


def values(tallies: Counters) -> dict[str, float]:
    """The samples of all metrics, without the process that lagged."""
    samples = [sample for metric in tallies.collect() for sample in metric.samples]
    found: dict[str, float] = {}
    for sample in samples:
        labels = {name: value for name, value in sample.labels.items() if name != "process"}
        name = f"{sample.name}{labels}"
        found[name] = found.get(name, 0.0) + sample.value
    return found


@given(STEPS)
def test_worker_reports_add_up(steps: list[tuple[str, Any, Any]]) -> None:
    alone, worker, whole = Counters(), Counters(), Counters()
    wire = TypeAdapter(CounterDelta)
    for step, one, other in [*steps, ("report", None, None)]:
        for tallies in (alone, worker):
            if step == "bytes":
                tallies.bytes_received += one
                tallies.bytes_sent += other
                tallies.retries_denied += one
            elif step == "retry":
                tallies.retries[one] += 1
            elif step == "call":
                tallies.grpc_calls[one] += 1
            elif step == "open":
                tallies.open_connections[one] += other
            elif step == "lag":
                tallies.record_lag(one)
        if step == "report":
            whole.add_delta(wire.validate_json(wire.dump_json(worker.take_delta())))
            assert not worker.has_changed
    assert values(whole) == pytest.approx(values(alone))


def test_tracks_unreported_changes() -> None:
    tallies = Counters()
    assert not tallies.has_changed
    tallies.open_connections["http1"] += 1
    assert tallies.has_changed
    tallies.take_delta()
    assert not tallies.has_changed
    tallies.open_connections["http1"] -= 1
    assert tallies.has_changed
    tallies.take_delta()
    tallies.record_lag(0.1)
    assert not tallies.has_changed, "a lag is told with the next report"
