"""The warning about who can reach the admin paths."""

import pytest

from loadbalancer.admin.auth.exposure_warning import describe_admin_exposure
from loadbalancer.config.settings import Settings


@pytest.mark.parametrize(
    ("options", "warns"),
    [
        ({}, False),
        ({"host": "0.0.0.0", "admin_listen": "[::1]:5001"}, False),
        ({"host": "0.0.0.0", "admin_listen": "unix:/run/lb.sock"}, False),
        ({"admin_listen": "0.0.0.0:5001"}, True),
        ({"host": "::1"}, False),
        ({"host": "localhost"}, False),
        ({"host": "0.0.0.0"}, True),
        ({"host": "::"}, True),
        ({"host": "lb.example"}, True),
        ({"host": "0.0.0.0", "admin_token": "x" * 16}, False),
        ({"admin_token": "x" * 15}, True),
    ],
)
def test_warns_when_admin_api_is_exposed(options: dict[str, str], warns: bool) -> None:
    assert ("--admin-token" in describe_admin_exposure(Settings.model_validate(options))) is warns


@pytest.mark.parametrize(
    ("published", "warns"),
    [
        ({5000: ["127.0.0.1", "::1"], 80: ["0.0.0.0"]}, False),
        ({5000: ["127.0.0.1", "0.0.0.0"]}, True),
        ({5000: [""]}, True),
        ({5000: [], 80: ["127.0.0.1"]}, True),
        ({}, True),
    ],
)
def test_a_container_is_exposed_unless_published_on_loopback_only(
    published: dict[int, list[str]], warns: bool
) -> None:
    settings = Settings.model_validate({"host": "0.0.0.0", "port": 5000})
    assert bool(describe_admin_exposure(settings, published)) is warns
