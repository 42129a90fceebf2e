"""Which fleets and volumes the cleanup of the samples considers. `tests/docker` runs it on an engine."""

import re

import pytest

from analysis.clients import CLIENTS
from loadbalancer.config.sample_names import SAMPLE_SERVICES, SAMPLE_SUFFIXES
from loadbalancer.samples.cleanup import _Project, _select_volumes, may_own_fleet
from tests.support.readme import ROOT


def test_every_env_file_is_known():
    text = "".join(file.read_text() for file in ROOT.glob("server/*/*.env"))
    assert {"", *re.findall(r"^FLEET_SUFFIX=(.+)", text, re.MULTILINE)} == set(SAMPLE_SUFFIXES)
    assert SAMPLE_SERVICES == CLIENTS


@pytest.mark.parametrize(
    ("fleet", "neighbors", "expected"),
    [
        ("my-lb", ["my", "my-lb", "my-lb-2"], True),
        ("my-lb-likes", ["my-lb-like"], True),
        ("my-lb-likes", ["my-lb-likes"], False),
        ("my-lb-2-likes", ["my-lb-2"], False),
        ("shop", [], False),
    ],
)
def test_a_fleet_belongs_to_the_project_with_the_longest_name(fleet, neighbors, expected):
    assert may_own_fleet("my-lb", fleet, neighbors) is expected


@pytest.mark.parametrize(
    ("fleets", "named", "is_removed"),
    [
        ({"lb-bookings"}, set(), True),
        ({"lb-bookings"}, {"lb-absent"}, True),
        ({"lb-likes"}, set(), False),
        ({"lb-bookings"}, {"lb-bookings"}, False),
        ({"lb-bookings", "lb-shop"}, {"lb-shop"}, False),
    ],
)
def test_database_is_removed_only_if_its_sample_alone_can_have_used_it(fleets, named, is_removed):
    project = _Project("lb", "image", [], fleets, set(), {"postgresql": "lb_postgresql"})
    assert ("lb_postgresql" in _select_volumes(project, named)) is is_removed
