"""Which services get the warning about a shared sticky cookie."""

import pytest

from loadbalancer.config.loader.sources import load_configuration


@pytest.mark.parametrize(
    ("shop", "api", "is_shared"),
    [
        ({"host": "a.test"}, {"host": "a.test", "path": "/api"}, True),
        ({"host": "a.test"}, {"host": "A.test", "path": "/api"}, True),
        ({}, {"path": "/api"}, True),
        ({}, {"host": "a.test", "path": "/api"}, True),
        ({"host": "*.a.test"}, {"host": "www.a.test", "path": "/api"}, True),
        ({"host": ["a.test", "b.test"]}, {"host": ["a.test", "b.test"], "path": "/api"}, True),
        ({"host": "a.test"}, {"host": "api.a.test"}, False),
        ({"host": "a.test"}, {"path": "/api"}, False),
        ({"host": "*.a.test"}, {"host": "api.a.test"}, False),
        ({"path": ["/a", "/b"]}, {"path": "/api", "sticky": "lb-api"}, False),
        ({"sticky": "header:Session"}, {"path": "/api", "sticky": "header:Session"}, False),
    ],
)
def test_services_share_a_cookie_if_one_host_reaches_both(shop, api, is_shared):
    common = {"command": "serve", "sticky": "lb"}
    other = {"host": "other.test", **common}
    table = {"service": {"shop": common | shop, "api": common | api, "other": other}}

    notices = load_configuration({}, None, {}, table=table).notices
    assert ["api and shop" in notice for notice in notices] == [True] * is_shared
