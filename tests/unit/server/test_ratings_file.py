"""The ratings of a file beside those of updates, and in snapshots."""

import msgspec

from server.lazy.messages import Order
from server.ratings.value import Ratings


def test_a_snapshot_has_a_few_bytes_for_each_rating_of_the_file() -> None:
    value = Ratings()
    value.load_file((str(user), str(movie), 7) for user in range(100) for movie in range(100))
    assert len(msgspec.msgpack.encode(value.dump())) < 5 * 100 * 100


def test_updates_replace_ratings_of_the_file_also_at_a_newcomer_that_has_read_it() -> None:
    first, newcomer = Ratings(), Ratings()
    for value in (first, newcomer):
        value.load_file([("u", "a", 1), ("u", "a", 2), ("u", "b", 4), ("u", "c", 6), ("v", "a", 8)])
    first.apply(["set", "u", "a", 10], Order(1, "p", 1), [])
    first.apply(["delete", "u", "b"], Order(2, "p", 2), [])
    first.settle({"p": 2})
    newcomer.load(first.dump())
    for value in (first, newcomer):
        assert value.of_user("u") == [("a", 10), ("c", 6)]
        assert [value.of_movie(movie) for movie in "abc"] == [(18, 2), (0, 0), (6, 1)]
    assert newcomer.dump() == first.dump()


def test_the_snapshot_of_an_earlier_release_is_taken() -> None:
    value = Ratings()
    value.load_file([("u", "a", 2), ("u", "deleted", 4)])
    value.load([["u", "a", 2, 0, "", 0]])
    assert value.of_user("u") == [("a", 2)]
