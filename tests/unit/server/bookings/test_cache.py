"""The cache of a node: least recently used eviction, and bounds on age and staleness."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from server.bookings.cache import VersionedCache

FOREVER = float("inf")


def put(cache: VersionedCache[str], key: str, version: int, now: float, until: float = FOREVER) -> None:
    cache.finish_read(cache.start_read(key, now), f"{key}{version}", version, until)


def test_evicts_least_recently_used() -> None:
    cache = VersionedCache[str](max_entries=2)
    put(cache, "a", 1, 0.0)
    put(cache, "b", 1, 0.0)
    assert cache.get("a", 0.1) == "a1"
    put(cache, "c", 1, 0.2)
    assert [cache.get(key, 0.3) for key in "abc"] == ["a1", None, "c1"]
    assert (cache.hits, cache.misses) == (3, 1)
    assert cache.hit_ratio == 0.75


def test_reports_each_lookup_and_why_each_entry_ends() -> None:
    events = []
    cache = VersionedCache[str](max_entries=1, lifetime=5, on_event=lambda *event: events.append(event))

    cache.get("a", 0.0)
    put(cache, "a", 1, 0.0)
    assert [cache.peek("a", 4.9), cache.peek("a", 5.0), cache.peek("b", 0.0)] == [(1, False), (1, True), None]
    for now in (0.1, 1.0, 5.0):
        cache.get("a", now)

    put(cache, "a", 2, 6.0)
    put(cache, "b", 1, 6.0)
    cache.revalidate({"b": 2}, 6.1)
    cache.invalidate("b")

    assert events == [
        ("a", "miss", None),
        ("a", "hit", 1),
        ("a", "overdue", 1),
        ("a", "expired", 1),
        ("a", "miss", None),
        ("a", "evicted", 2),
        ("b", "invalidated", 1),
    ]


def test_entry_expires_by_age() -> None:
    """The lifetime must be compared with the entry's age, not with the absolute time."""
    cache = VersionedCache[str](lifetime=30.0, max_staleness=100.0)
    put(cache, "a", 1, 1_000_000.0)
    assert cache.get("a", 1_000_029.9) == "a1"
    assert cache.get("a", 1_000_030.0) is None
    assert len(cache) == 0


def test_stale_entry_is_a_miss() -> None:
    cache = VersionedCache[str](max_staleness=0.8)
    put(cache, "a", 1, 0.0)
    assert cache.get("a", 0.79) == "a1"
    assert cache.get("a", 0.8) is None
    cache.revalidate({"a": 1}, 0.7)  # The request was sent at 0.7. The time of its response is irrelevant.
    assert cache.get("a", 1.49) == "a1"
    assert cache.get("a", 1.5) is None


def test_version_mismatch_drops_entry() -> None:
    cache = VersionedCache[str]()
    for version in (2, -1):
        put(cache, "a", 1, 0.0)
        cache.revalidate({"a": version}, 0.1)
        assert cache.get("a", 0.2) is None


def test_ignores_outdated_version_check() -> None:
    cache = VersionedCache[str]()
    put(cache, "a", 2, 0.5)
    cache.revalidate({"a": 1}, 0.4)
    assert cache.get("a", 0.6) == "a2"


def test_discards_read_overtaken_by_change() -> None:
    cache = VersionedCache[str]()
    reading = cache.start_read("a", 0.0)
    other = cache.start_read("b", 0.0)
    cache.invalidate("a")
    cache.finish_read(reading, "old", 1, FOREVER)
    cache.finish_read(other, "b1", 1, FOREVER)
    assert cache.get("a", 0.1) is None
    assert cache.get("b", 0.1) == "b1"


def test_older_version_does_not_replace_newer() -> None:
    cache = VersionedCache[str]()
    slow = cache.start_read("a", 0.0)
    put(cache, "a", 2, 0.1)
    cache.finish_read(slow, "a1", 1, FOREVER)
    assert cache.get("a", 0.2) == "a2"


def test_entry_expires_at_its_own_deadline() -> None:
    cache = VersionedCache[str]()
    put(cache, "a", 1, 0.0, until=0.5)
    assert cache.get("a", 0.49) == "a1"
    assert cache.get("a", 0.5) is None


def test_ratio_is_none_without_reads() -> None:
    assert VersionedCache[str]().hit_ratio is None


def test_abandoned_read_leaves_no_entry() -> None:
    cache = VersionedCache[str]()
    reading = cache.start_read("a", 0.0)
    cache.abort_read(reading)
    with pytest.raises(KeyError):
        cache.abort_read(reading)
    assert len(cache) == 0


@given(st.integers(0, 2**32), st.floats(0.1, 2.0))
def test_staleness_is_bounded(seed: int, fresh: float) -> None:
    """With writes, slow reads and late or lost responses in any order, a hit is at most `fresh` stale."""
    rng = random.Random(seed)
    cache = VersionedCache[str](max_entries=3, lifetime=5.0, max_staleness=fresh)
    written = {key: [(0.0, 0)] for key in "abcd"}
    readings, answers = [], []
    now = 0.0
    for _ in range(120):
        now += rng.expovariate(5.0)
        key = rng.choice("abcd")
        match rng.randrange(7):
            case 0:
                written[key].append((now, written[key][-1][1] + 1))
                if rng.random() < 0.3:
                    cache.invalidate(key)
            case 1:
                readings.append((cache.start_read(key, now), written[key][-1][1]))
            case 2 if readings:
                reading, version = readings.pop(rng.randrange(len(readings)))
                cache.finish_read(reading, str(version), version, FOREVER)
            case 3:
                answers.append(({k: written[k][-1][1] for k in cache.cached_keys()}, now))
            case 4 if answers:
                cache.revalidate(*answers.pop(rng.randrange(len(answers))))
            case _:
                if (hit := cache.get(key, now)) is not None:
                    newer = [at for at, version in written[key] if version > int(hit)]
                    assert not newer or now - min(newer) <= fresh
        assert len(cache) <= 3
