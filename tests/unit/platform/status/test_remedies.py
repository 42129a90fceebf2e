"""A remedy fits its failure, or is left out."""

import pytest

from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.platform.status.remedies import find_remedy


@pytest.mark.parametrize(
    ("output", "has_remedy"),
    [
        ("", True),
        ("sqlite3.OperationalError: no such table: posts", False),
        ("OSError: connection refused", True),
    ],
)
def test_exception_in_a_heartbeat_is_not_blamed_on_its_path(output, has_remedy):
    remedy = find_remedy(Reason("heartbeat returned 500", ReasonCode.HEALTH_CHECK_BAD_STATUS), output)

    assert bool(remedy) == has_remedy
    assert ("--heartbeat-path" in remedy) == (not output)
