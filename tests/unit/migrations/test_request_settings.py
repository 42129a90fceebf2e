"""The rules of release 1.2.0 for request settings."""

import pytest

from loadbalancer.migrations.request_settings import add_dropped_controls, diff_settings, has_routes


@pytest.mark.parametrize(
    ("present", "earlier", "expected"),
    [
        ({}, {"allow": ["10.0.0.1"]}, {"allow": ["10.0.0.1"]}),
        ({"allow": ["::1"]}, {"allow": ["10.0.0.1"]}, {"allow": ["::1"]}),
        ({"private": ["/a"]}, {"private": ["/a", "/b"]}, {"private": ["/a", "/b"]}),
        ({}, {"members_path": "/peers/list", "private": ["/a"]}, {"private": ["/peers", "/a"]}),
        ({}, {"members_path": "/peers"}, {"private": ["/peers"]}),
        ({"members_path": "/peers/all"}, {"members_path": "/peers/list"}, {"members_path": "/peers/all"}),
    ],
)
def test_only_a_control_that_is_gone_is_added(present, earlier, expected):
    assert add_dropped_controls(present, earlier) == expected


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, True),
        ({"without": [["", ""]]}, False),
        ({"hosts": ["shop"], "paths": ["/api/"], "without": [["shop", "/api"]]}, False),
        ({"hosts": ["shop", "store"], "without": [["shop", ""]]}, True),
    ],
)
def test_a_service_has_routes_unless_all_are_excluded(settings, expected):
    assert has_routes(settings) == expected


@pytest.mark.parametrize(
    ("old", "edits", "keys"),
    [
        ({"hosts": ["shop"]}, {}, []),
        ({"hosts": ["shop"]}, {"without": [["shop", ""]]}, ["host"]),
        ({"paths": ["/a"]}, {"without": [["", "/a"]]}, ["path"]),
        ({"hosts": ["shop"]}, {"paths": ["/a"], "without": [["shop", "/a"]]}, ["path"]),
        ({}, {"options": {"error_page_contents": {"404.html": ""}}}, ["error-pages"]),
        ({}, {"options": {"rate_limit": "1/s"}}, ["rate-limit"]),
    ],
)
def test_a_difference_is_named_by_its_key(old, edits, keys):
    assert diff_settings(old, old | edits) == keys
