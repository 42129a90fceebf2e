"""A Compose project asks before `down`, or the `up` after it, opens a path."""

import pytest

from loadbalancer.cli.compose.checks.access import check_new_load_balancer, check_removal, list_closed_paths
from loadbalancer.cli.compose.reading.settings import read_settings

SITE = {"allow": "::1"}
ROUTE = {"route": {"/admin": SITE}}
PRIVATE = {"private": "/**/.git"}


def read(options):
    return read_settings({"services": {"web": {}}, "x-loadbalancer": options}, "web").options


@pytest.mark.parametrize(
    ("before", "after", "is_asked"),
    [
        *[(options, {}, True) for options in (SITE, ROUTE, PRIVATE)],
        *[(options, options, False) for options in (SITE, ROUTE, PRIVATE, {})],
        (SITE, ROUTE, True),
        (SITE, {"allow": "0.0.0.0/0"}, True),
        (ROUTE, SITE, False),
        (SITE, {"forward-auth": "http://auth/"}, False),
    ],
)
def test_a_return_needs_consent_only_if_a_path_opens(before, after, is_asked):
    notes = check_new_load_balancer("web", read(after), list_closed_paths(read(before)))
    assert [note["cost"] for note in notes] == ["access"] * is_asked


@pytest.mark.parametrize("options", [SITE, ROUTE, PRIVATE, {}])
def test_a_removal_needs_consent_only_with_a_control(options):
    assert [note["cost"] for note in check_removal("web", read(options))] == ["access"] * bool(options)
