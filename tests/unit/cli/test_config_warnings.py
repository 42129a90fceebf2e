"""Input that an earlier release accepted loads with a warning."""

from pathlib import Path
from typing import Any

import pytest

from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.services import MAX_SERVICES
from tests.support.middleware_rig import ANN_ENTRY

SHOP = {"command": "shop", "host": "shop.example"}
MANY = {f"s{number}": {"host": f"s{number}"} for number in range(MAX_SERVICES + 1)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("table", "environ", "value", "is_unprotected"),
    [
        ({}, {"LB_PRIVATE": "/lb"}, "LB_PRIVATE", True),
        ({"private": "/add"}, {}, "/add", True),
        ({"private": "/lb/metrics", "admin-listen": "127.0.0.1:5001"}, {}, "/lb/metrics", False),
        ({"image": "shop:1"}, {}, "image", False),
        ({"service": {"shop": {"image": "shop:1"}}}, {}, "image", False),
        ({"service": {"shop": SHOP | {"min-replicas": 0}}}, {}, "min-replicas", False),
        ({}, {"LB_SLEEP_AFTER": "300"}, "LB_SLEEP_AFTER", False),
        ({"service": MANY}, {}, "1001", False),
        ({"service": {"a": {"path": ["/a", "/a/*"], "allow": "192.0.2.1"}}}, {}, "/a/*", False),
        ({"service": {"a": {"path": "/a/*", "allow": "192.0.2.1"}}}, {}, "/a/*", True),
        ({"service": {"shop": SHOP}}, {"LB_ALLOW": "192.0.2.1"}, "LB_ALLOW", True),
        ({"service": {"shop": SHOP}}, {"LB_SERVICE_SHPO_ALLOW": "192.0.2.1"}, "LB_SERVICE_SHPO_ALLOW", True),
        ({"service": {"shop": SHOP}}, {"LB_SERVICE_SHOP_ALLOW": ""}, "LB_SERVICE_SHOP_ALLOW", True),
        ({"empty": True, "allow": "192.0.2.1"}, {}, "allow", True),
        ({}, {"LB_BASIC_AUTH_FILE": ""}, "LB_BASIC_AUTH_FILE", True),
        ({}, {"LB_ALLOWED_IPS": "a"}, "rename it to LB_ALLOW", True),
        ({}, {"LB_WHITELIST": "a"}, "rename it to LB_ALLOW", True),
        ({}, {"LB_BASICAUTH": "a"}, "rename it to LB_BASIC_AUTH", True),
    ],
)
def test_the_warning_names_the_value(
    table: dict[str, Any], environ: dict[str, str], value: str, is_unprotected: bool
) -> None:
    (warning,) = load_configuration({}, None, environ, table=table).warnings
    assert (value in warning.message, warning.is_unprotected) == (True, is_unprotected)


@pytest.mark.parametrize(
    ("table", "environ"),
    [
        ({"allow": "192.0.2.1"}, {}),
        ({"allow": "192.0.2.1", "command": "front", "service": {"shop": SHOP}}, {}),
        ({"service": {"shop": SHOP}}, {"LB_SERVICE_SHOP_ALLOW": "192.0.2.1"}),
        ({"allow": "192.0.2.1", "static": "site", "service": {"shop": SHOP}}, {}),
        ({"image": "shop:1", "command": "shop"}, {}),
        ({"private": "/add", "admin-paths": "lb"}, {}),
        ({"min-replicas": 0, "sleep-after": 60}, {"LB_TARGET_CONCURRENCY": "5"}),
        ({"min-replicas": 2, "target-concurrency": 0}, {}),
        ({}, {"LB_MIN_REPLICAS": ""}),
        ({"private": "/lbx"}, {"LB_IMAGE": "shop:1"}),
    ],
)
def test_effective_options_have_no_warning(table: dict[str, Any], environ: dict[str, str]) -> None:
    assert load_configuration({}, None, environ, table=table).warnings == ()


def test_a_users_file_is_recorded_by_its_absolute_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("users").write_text(ANN_ENTRY)
    (service,) = load_configuration({"basic_auth_file": "users"}, None, {}).services
    assert service.files["basic_auth"].paths == (str(Path.cwd() / "users"),)
