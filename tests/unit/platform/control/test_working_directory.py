"""Which stored services keep a load balancer from starting in another directory."""

import os

import pytest

from loadbalancer.errors import BackendError
from loadbalancer.platform.control.working_directory import check_working_directory
from loadbalancer.platform.state.service_list import DesiredServiceList, LoadedConfig, ServiceEntry

STATIC = {"static": ["."]}


def is_allowed(options, directory="/srv/shop", *, loaded=None, is_refused=False, project=""):
    entry = ServiceEntry(name="shop", options=options, project=project)
    stored = DesiredServiceList(given=LoadedConfig(directory=directory), wanted=(entry,))
    config = None if loaded is None else LoadedConfig(services=(ServiceEntry(name="shop", options=loaded),))
    try:
        check_working_directory(stored, stored, config, is_refused=is_refused)
    except BackendError:
        return False
    return True


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (STATIC, False),
        ({"command": "shop"}, False),
        ({"folder": ".", "command": "shop"}, False),
        ({"static": ["/srv/www"]}, True),
        ({"folder": "/srv/shop", "command": "shop"}, True),
        ({"image": "shop", "command": "shop"}, True),
        ({"command": "python -m server likes"}, True),
    ],
)
def test_only_a_service_that_uses_the_directory_counts(options, expected):
    assert is_allowed(options) is expected


def test_the_same_directory_a_project_and_a_named_service_are_allowed():
    assert is_allowed(STATIC, os.getcwd(), is_refused=True)
    assert is_allowed(STATIC, project="shop")
    assert is_allowed(STATIC, loaded=STATIC)
    assert not is_allowed(STATIC, loaded={})


def test_an_unknown_directory_counts_only_with_refused_options():
    assert is_allowed(STATIC, "")
    assert not is_allowed(STATIC, "", is_refused=True)
