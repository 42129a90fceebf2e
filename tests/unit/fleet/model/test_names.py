import random
import re

from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.fleet.rules.names import HostnameGenerator, lowest_free_number


def test_generated_name_format() -> None:
    name = HostnameGenerator(random.Random(1), lambda: 1_700_000_000_042).generate(())
    assert re.fullmatch(r"Server-\d{3}-042", name)


def test_names_are_unique_within_millisecond() -> None:
    maker = HostnameGenerator(random.Random(1), lambda: 7)
    names = [maker.generate(()) for _ in range(1010)]
    assert len(set(names)) == 1010, "a millisecond has a thousand names"


def test_skips_names_in_use() -> None:
    taken = {f"server-{i:03}-007" for i in range(1000) if i != 123}
    assert HostnameGenerator(random.Random(1), lambda: 7).generate(taken) not in {
        name.title() for name in taken
    }


@given(st.sets(st.integers(1, 30)))
def test_lowest_free_returns_the_lowest_free_number(taken: set[int]) -> None:
    number = lowest_free_number(taken)
    assert number not in taken
    assert set(range(1, number)) <= taken
