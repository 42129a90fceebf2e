"""A change of code and request settings at once, which the tests of each backend make under load."""

from collections.abc import Mapping
from typing import Any

from tests.support.load import background_load
from tests.support.middleware_rig import ANN_CREDENTIALS, ANN_ENTRY
from tests.support.sites import Site, SiteVersion

PAGE = "/api/page"

PUBLIC = {"host": ["shop.test", "old.test"], "path": "/api", "request-header": "X-Version: public"}
PRIVATE = {
    "host": "shop.test",
    "path": "/api",
    "strip-path": True,
    "request-header": "X-Version: private",
    "basic-auth": [ANN_ENTRY],
}
UPSTREAM_PATHS = {"public": PAGE, "private": "/page", "broken": "/page"}
"""The path at which each version of the program expects its page."""


def make_version(name: str, keys: Mapping[str, Any], **variables: str) -> SiteVersion:
    variables |= {"VERSION": name, "PAGE": UPSTREAM_PATHS[name]}
    return SiteVersion("strict_settings", variables, {"replicas": 2, "bake": 0, **keys})


def assert_public(site: Site) -> None:
    for host in PUBLIC["host"]:
        response = site.get(PAGE, {"Host": host})
        assert (response.status, response.body) == (200, b"public"), host


def check_whole_changes(site: Site) -> None:
    """A failed change leaves nothing behind, a good one switches at once, and `rollback` undoes it."""
    site.up(make_version("public", PUBLIC))
    seen_without_password = set()

    def visit_without_password() -> int:
        response = site.get(PAGE)
        if response.status == 200:
            seen_without_password.add(response.body)
        return response.status

    with background_load(lambda: site.get(PAGE, ANN_CREDENTIALS).status, clients=2) as with_password:
        with background_load(visit_without_password, clients=1) as during_failure:
            assert "basic-auth" in site.up(make_version("broken", PRIVATE), status=1)
            site.run("rollback")
        assert_public(site)

        with background_load(visit_without_password, clients=1) as during_success:
            site.up(make_version("private", PRIVATE))
            assert site.get(PAGE, ANN_CREDENTIALS).body == b"private"
            assert site.get(PAGE).status == 401

            # A default service without replicas gets the dropped host, if the server has one.
            assert site.get(PAGE, {"Host": "old.test", **ANN_CREDENTIALS}).status in (404, 503)
            site.run("rollback", "--restore-access")
        assert_public(site)

    assert {*with_password} == {*during_failure} == {200}
    assert {*during_success} <= {200, 401}
    assert seen_without_password == {b"public"}
