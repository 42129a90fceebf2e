"""The rules that decide which cases of a test CI runs, and in which tier."""

from typing import cast

import pytest

from tests.support.tiers import TESTS, assign_tiers, may_have_main_tests


class Case:
    """The part of `pytest.Item` that the rules use."""

    def __init__(self, nodeid: str, *markers: pytest.MarkDecorator) -> None:
        self.nodeid = nodeid
        self.path = TESTS.parent / nodeid.partition("::")[0]
        self.name = nodeid.partition("::")[2]
        self.markers = {marker.name: marker.mark for marker in markers}

    def get_closest_marker(self, name: str) -> pytest.Mark | None:
        return self.markers.get(name)

    def add_marker(self, name: str) -> None:
        self.markers[name] = getattr(pytest.mark, name).mark


def list_tiers(
    folder: str, ids: list[str], *markers: pytest.MarkDecorator, file: str = "test_file.py"
) -> list[str]:
    """Return the tier of each case of one test."""
    cases = [Case(f"tests/{folder}/{file}::test_it[{id}]", *markers) for id in ids]
    assign_tiers(cast(list[pytest.Item], cases))
    return [next((name for name in ("long", "slow") if name in case.markers), "main") for case in cases]


def test_the_second_lane_is_long_unless_it_is_the_subject() -> None:
    assert list_tiers("unit", ["fast", "asgi", "host+asgi-http2"]) == ["main", "long", "long"]
    assert list_tiers("unit", ["fast", "asgi"], pytest.mark.conformance) == ["main", "main"]
    assert list_tiers("unit", ["asgi-http1", "asgi-http2"]) == ["main", "main"]


def test_a_path_is_not_a_lane() -> None:
    assert list_tiers("unit", ["proxy", "proxy/asgi", "asgi/http2", "shop.asgi"]) == ["main"] * 4


def test_a_sample_counts_only_cases_that_are_not_long() -> None:
    ids = ["asgi-1", "fast-1", "fast-2", "fast-3"]
    assert list_tiers("e2e", ids, pytest.mark.sampled) == ["long", "slow", "long", "long"]
    assert list_tiers("e2e", ids, pytest.mark.sampled(2)) == ["long", "slow", "slow", "long"]


def test_the_main_tier_has_one_case_of_a_smoke_test() -> None:
    assert list_tiers("e2e", ["1", "2"]) == ["slow", "slow"]
    assert list_tiers("e2e", ["1", "2"], pytest.mark.smoke) == ["main", "slow"]
    assert list_tiers("e2e", ["asgi", "fast"], pytest.mark.smoke) == ["long", "main"]


def test_the_main_tier_has_only_the_smoke_tests_among_the_scenarios_of_the_control_plane() -> None:
    folder = "unit/platform/control"
    assert list_tiers(folder, ["1", "2"], file="test_apply.py") == ["slow", "slow"]
    assert list_tiers(folder, ["1", "2"], pytest.mark.smoke, file="test_apply.py") == ["main", "slow"]
    assert list_tiers(folder, ["1", "2"], file="test_routes.py") == ["main", "main"]


@pytest.mark.parametrize(
    ("path", "is_collected"),
    [
        ("unit/platform/control/test_routes.py", True),
        ("unit/platform/control/test_apply.py", True),
        ("unit/platform/control/test_sequences.py", False),
        ("unit/test_analysis_report.py", False),
        ("e2e", True),
        ("e2e/core/test_contract.py", True),
        ("e2e/install/test_installed.py", False),
        ("docker", False),
    ],
)
def test_the_main_tier_collects_only_where_it_may_have_tests(path: str, is_collected: bool) -> None:
    assert (TESTS / path).exists()
    assert may_have_main_tests(TESTS / path) == is_collected
