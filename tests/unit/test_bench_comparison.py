"""The benchmark refuses to compare runs that had different responses."""

import pytest

from analysis.bench.comparison import ComparisonError, ProxyMeasurements, check_response_mix


@pytest.mark.parametrize(("size", "share"), [(1800, 0.2), (2600, 0.3)])
def test_run_with_another_mix_is_an_error(size: float, share: float) -> None:
    result = ProxyMeasurements("nginx", 20, body_bytes=[2600, 2650], not_modified=[0.2, 0.205])
    check_response_mix([result], 0.2)
    result.body_bytes.append(size)
    result.not_modified.append(share)
    with pytest.raises(ComparisonError):
        check_response_mix([result], 0.2)
