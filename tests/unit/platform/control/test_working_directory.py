"""Which stored services keep a load balancer from starting in another directory."""

import asyncio
import os

import pytest

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BackendError
from loadbalancer.platform.control.working_directory import (
    check_working_directory,
    describe_restored_directory,
)
from loadbalancer.platform.state.service_list import DesiredServiceList, LoadedConfig, ServiceEntry

STATIC = {"static": ["."]}


async def load_no_state(name):
    return None


def load(options):
    return None if options is None else LoadedConfig(services=(ServiceEntry(name="shop", options=options),))


def is_allowed(options, directory="/srv/shop", *, loaded=None, refused=None, project=""):
    entry = ServiceEntry(name="shop", options=options, project=project)
    stored = DesiredServiceList(given=LoadedConfig(directory=directory), wanted=(entry,))
    try:
        asyncio.run(
            check_working_directory(stored, stored, load(loaded), load_no_state, refused=load(refused))
        )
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
    assert is_allowed(STATIC, os.getcwd(), refused={})
    assert is_allowed(STATIC, project="shop")
    assert is_allowed(STATIC, loaded=STATIC)
    assert not is_allowed(STATIC, loaded={})


def test_an_unknown_directory_counts_only_with_refused_options_for_other_code():
    assert is_allowed(STATIC, "")
    assert is_allowed(STATIC, "", refused=STATIC | {"replicas": 0})
    assert not is_allowed(STATIC, "", refused={})
    assert not is_allowed(STATIC, "", refused={"command": "blog"})
    assert not is_allowed(STATIC, refused=STATIC)


@pytest.mark.parametrize(
    ("fields", "path", "expected"),
    [
        ({}, ".", True),
        ({}, "/srv/www", False),
        ({}, "site", True),
        ({"files": "a"}, ".", False),
        ({"image": "a"}, ".", False),
    ],
)
def test_a_restore_asks_only_about_files_of_the_working_directory(fields, path, expected):
    spec = ServiceSpec(static=(("", path),), **fields)
    assert bool(describe_restored_directory("shop", spec)) is expected
