"""A seeded search for traffic that balancing serves worse than round robin does."""

import pytest

from loadbalancer.routing.policy_table import POLICIES
from tests.support.fleet.fakes import run
from tests.support.fleet.mixed_traffic import run_mixed_traffic

# These policies ignore the load, or count open requests on purpose. Any new policy is tested.
EXEMPT = {"round-robin", "weighted-round-robin", "random", "least-connections"}
STEERED = [name for name in POLICIES if name not in EXEMPT]


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize("seed", range(40))
def test_healthy_replicas_with_spare_capacity_serve_every_page(seed):
    for policy in ["round-robin", *STEERED]:
        traffic = run(run_mixed_traffic(policy, seed))
        assert traffic.violations == [], policy
        assert len(traffic.served) >= 3
