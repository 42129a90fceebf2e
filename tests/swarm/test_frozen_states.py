"""What each release has left in a Swarm opens whole. The data is in `tests/frozen/swarm`."""

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.frozen.documents import FROZEN, list_releases, read_document, sample_releases
from tests.support.frozen.swarm import list_values, make_load_balancer, observe, thaw_objects


@pytest.mark.sampled
@pytest.mark.parametrize("release", sample_releases(list_releases("swarm")[::-1]))
def test_a_state_is_adopted_twice_and_rolls_back(anchor, release):
    values = list_values(anchor)
    expected = read_document(FROZEN / "swarm" / release / "expected.json", values)
    thaw_objects(anchor, read_document(FROZEN / "swarm" / release / "state.json", values))
    services = {*anchor.engines.services(anchor.name).values()}

    lb = make_load_balancer(anchor, release)
    with lb:
        assert observe(lb) == expected["started"]
        lb.wait_for(LogCode.STATE_UPGRADED)
        lb.kill()

    with lb:
        assert observe(lb) == expected["started"]
        assert {*anchor.engines.services(anchor.name).values()} == services

        assert lb.call("DELETE", "/lb/deploy").status == 202
        assert observe(lb) == expected["rolled_back"]
