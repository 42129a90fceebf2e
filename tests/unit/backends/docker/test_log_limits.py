"""Which options the log of a container gets."""

from typing import Any

import pytest

from loadbalancer.backends.docker.containers.log_limits import build_log_options

DEFAULT: dict[str, Any] = {"Type": "json-file", "Config": {}}


@pytest.mark.parametrize(
    ("configured", "default", "options"),
    [
        ({}, DEFAULT, {"max-size": "10m", "max-file": "3"}),
        ({}, {"Type": "local", "Config": None}, {"max-size": "10m", "max-file": "3"}),
        ({}, {"Type": "json-file", "Config": {"max-size": "1g"}}, {}),  # The engine adds its own.
        ({}, {"Type": "journald", "Config": {}}, {}),
        ({"max-size": "50m"}, DEFAULT, {"max-size": "50m", "max-file": "3"}),
        ({"tag": "shop"}, DEFAULT, {"max-size": "10m", "max-file": "3", "tag": "shop"}),
        ({"tag": "shop"}, {"Type": "journald", "Config": {}}, {"tag": "shop"}),
        ({"max-size": "-1", "tag": "shop"}, DEFAULT, {"tag": "shop"}),
    ],
)
def test_default_limits_apply_unless_overridden(
    configured: dict[str, str], default: dict[str, Any], options: dict[str, str]
) -> None:
    assert build_log_options(configured, default) == options
