"""`down SERVICE` asks if Compose would then publish a protected service by itself."""

from unittest.mock import Mock

import pytest

from loadbalancer.cli.compose.steps.removal import _check_protection

PORTS = {"ports": [{"target": 80, "published": "8080"}]}


@pytest.mark.parametrize(
    ("services", "options", "is_asked"),
    [
        ({"admin": PORTS}, {"allow": "::1"}, True),
        ({"admin": PORTS}, {"route": {"/a": {"allow": "::1"}}}, True),
        ({"admin": PORTS}, {}, False),
        ({"admin": {}}, {"allow": "::1"}, False),
        ({}, {"allow": "::1"}, False),
    ],
)
def test_only_a_protected_service_with_a_port_needs_consent(services, options, is_asked):
    note = _check_protection(Mock(model={"services": services, "x-loadbalancer": options}), "admin")
    assert (note is not None and note["cost"] == "access") is is_asked
