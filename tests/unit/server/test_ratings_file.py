"""Ratings loaded from a file, combined with updates and included in snapshots."""

import msgspec
import pytest

from server.lazy.messages import UpdateOrder
from server.ratings.catalog import FilmCatalog, FilmMatch
from server.ratings.csv_import import read_ratings, read_titles
from server.ratings.value import Ratings
from server.services import ServiceConfigError


def test_snapshot_of_imported_ratings_is_compact() -> None:
    value = Ratings()
    value.load_file((str(user), str(movie), 7) for user in range(100) for movie in range(100))
    assert len(msgspec.msgpack.encode(value.dump())) < 5 * 100 * 100


def test_updates_override_imported_ratings() -> None:
    first, new_replica = Ratings(), Ratings()
    for value in (first, new_replica):
        value.load_file([("u", "a", 1), ("u", "a", 2), ("u", "b", 4), ("u", "c", 6), ("v", "a", 8)])
    first.apply(["set", "u", "a", 10], UpdateOrder(1, "p", 1), [])
    first.apply(["delete", "u", "b"], UpdateOrder(2, "p", 2), [])
    first.settle({"p": 2})
    new_replica.load(first.dump())
    for value in (first, new_replica):
        assert value.of_user("u") == [("a", 10), ("c", 6)]
        assert [value.of_movie(movie) for movie in "abc"] == [(18, 2), (0, 0), (6, 1)]
    assert new_replica.dump() == first.dump()


def test_loads_snapshot_of_earlier_release() -> None:
    value = Ratings()
    value.load_file([("u", "a", 2), ("u", "deleted", 4)])
    value.load([["u", "a", 2, 0, "", 0]])
    assert value.of_user("u") == [("a", 2)]


def write_file(tmp_path, text, encoding="utf-8"):
    (tmp_path / "file").write_bytes(text.encode(encoding))
    return str(tmp_path / "file")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("separator", ["\t", "::"])
def test_reads_ratings_without_a_header(tmp_path, separator, encoding):
    text = "7 42 3 900000000\r\n\r\n8 42 4.5 1000000000".replace(" ", separator)
    assert read_ratings(write_file(tmp_path, text, encoding)) == [("7", "42", 6), ("8", "42", 9)]


@pytest.mark.parametrize(
    ("text", "mention"),
    [
        ("7,42,3\n", "userId"),
        ("1\t7\t4\t3\n", "userId"),
        ("7::42::3::9\n8::42\n", "line 2"),
        ("7::42::6::9", "line 1"),
        ("PK\x03\x04\x14\x00", "zip file.*unpack"),
        ("version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 12\n", "git lfs pull"),
    ],
)
def test_refuses_unknown_columns_and_invalid_lines(tmp_path, text, mention):
    with pytest.raises(ServiceConfigError, match=mention):
        read_ratings(write_file(tmp_path, text))


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ('movieId,title,genres\n42,"Café, The: II",A|B\n', "utf-8"),
        ("42::Café, The: II::A|B\n", "utf-8"),
        ("42::Café, The: II::A|B\n", "latin-1"),
        ("42|Café, The: II|01-Jan-1999||url" + "|0" * 19, "latin-1"),
    ],
)
def test_reads_titles(tmp_path, text, encoding):
    assert read_titles(write_file(tmp_path, text, encoding)) == {"42": "Café, The: II"}


def test_ratings_are_not_taken_for_titles(tmp_path):
    with pytest.raises(ServiceConfigError, match="MOVIES_FILE"):
        read_titles(write_file(tmp_path, "7::42::3::900000000\n"))


@pytest.mark.parametrize(
    ("text", "movies"),
    [("", ["2", "1", "3"]), ("the cafe", ["1"]), ("UP", ["3", "2"]), ("3", ["3"]), ("none", [])],
)
def test_search_puts_exact_and_popular_films_first(text, movies):
    catalog = FilmCatalog({"1": "Café, The", "2": "Upstream", "3": "Up"}, {"2": 9})
    assert catalog.search(text, catalog.titles) == movies
    assert catalog.search_all(text, [], 1) == (movies[:1], len(movies))
    assert catalog.search(text, ["2"]) == [movie for movie in movies if movie == "2"]


@pytest.mark.parametrize(
    ("text", "movies"),
    [("matrix", ["1"]), ("matrix 1999", ["1"]), ("thing", ["3", "4"]), ("heat", ["5"]), ("hard", [])],
)
def test_title_may_lack_its_article_unless_another_film_has_that_title(text, movies):
    titles = ["Matrix, The (1999)", "Matrix Reloaded, The (2003)", "The Thing (1982)", "A Thing (2011)"]
    titles += ["Heat (1995)", "Heat, The (2013)", "Die Hard (1988)"]
    catalog = FilmCatalog({str(number): title for number, title in enumerate(titles, 1)}, {"2": 9, "3": 1})

    results = catalog.search(text, catalog.titles)
    assert [movie for movie in results if catalog.classify_result(text, movie) is FilmMatch.TITLE] == movies
    assert results[: len(movies)] == movies


def test_search_prepares_no_title_again(monkeypatch):
    catalog = FilmCatalog({str(number): f"The Film {number}" for number in range(100)}, {})
    prepared = []
    monkeypatch.setattr(
        "server.ratings.catalog._list_spellings", lambda title: prepared.append(title) or ((), ())
    )

    for _ in range(2):
        assert catalog.search_all("the", ["1", "The New One"], 2) == (["0", "1"], 101)
    assert prepared == ["the new one"]
    assert catalog.search_all("The New One", [], 2) == ([], 0), (
        "a film without a title goes with its last rating"
    )
