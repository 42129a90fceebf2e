"""The names of the first state files."""

import pytest

from loadbalancer.migrations.state_files import find_slots


@pytest.mark.parametrize(
    ("name", "slots"),
    [
        ("shop-127.0.0.1-5000.json", ["127.0.0.1-5000"]),
        ("shop._plan-my-host-5000.json", ["my-host-5000"]),
        ("shop-2-127.0.0.1-5000.json", []),
        ("shop-5000.json", []),
        ("shop._plan-5000.json", []),
        ("shop-127.0.0.1-5000.json.fallback", []),
        ("default-5000.json", []),
    ],
)
def test_only_the_files_of_a_fleet_give_its_slots(name, slots):
    assert list(find_slots([name], "shop")) == slots
