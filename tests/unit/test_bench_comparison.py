"""The benchmark refuses to compare runs that had different responses, and never waits forever."""

import os

import pytest

from analysis.bench import compared_proxies, turns
from analysis.bench.comparison import ComparisonError, ProxyMeasurements, check_response_mix


@pytest.mark.parametrize(("size", "share"), [(1800, 0.2), (2600, 0.3)])
def test_run_with_another_mix_is_an_error(size: float, share: float) -> None:
    result = ProxyMeasurements("nginx", 20, body_bytes=[2600, 2650], not_modified=[0.2, 0.205])
    check_response_mix([result], 0.2)
    result.body_bytes.append(size)
    result.not_modified.append(share)
    with pytest.raises(ComparisonError):
        check_response_mix([result], 0.2)


@pytest.mark.linux("CPU affinity")
def test_load_generator_that_never_stops_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (compared_proxies, turns):
        monkeypatch.setattr(module, "LOAD_CORE", min(os.sched_getaffinity(0)))
    monkeypatch.setattr(turns, "GRACE_SECONDS", 0.1)

    def send(_peer: object, seconds: int) -> str:
        return turns.run_generator(seconds, "sleep", "3600")

    peer = compared_proxies.ComparedProxy("nginx", port=0, pid=0)
    with pytest.raises(turns.GeneratorTimeoutError, match="sleep was still running"):
        send(peer, 0)
    with pytest.raises(turns.GeneratorTimeoutError):
        turns.run_in_turns([peer], send, 0)
