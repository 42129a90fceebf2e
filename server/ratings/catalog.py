"""The titles of the films, and the search among them. No I/O.

Titles are not replicated, because they never change. A film without a title goes by its id, so a client can
rate any film by its name.
"""

import re
import unicodedata
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from enum import IntEnum
from itertools import filterfalse, islice
from typing import NamedTuple

SUGGESTED_FILMS = (
    *("Alien", "Amélie", "Casablanca", "Face/Off", "Metropolis", "Parasite", "Seven Samurai"),
    *("Singin' in the Rain", "Spirited Away", "Star Wars", "The Matrix", "Toy Story"),
)
"""The films that the service lists if it starts without a file."""

_WORD = re.compile(r"\w+")
_YEAR = re.compile(r"\s*\(\d{4}\)$")
_TRAILING_ARTICLE = re.compile(r"(.+), (the|an?|l[aeo]s?|el|il|der|die|das)")
_LEADING_ARTICLE = re.compile(r"(?:the|an?) (.+)")
"""Only English articles count here, because "Die Hard" and "La La Land" start with none."""


class FilmMatch(IntEnum):
    """How a film matches a search, from best to worst."""

    ID = 0
    TITLE = 1
    """The text is the whole title, with or without its year. If no film has that title, it may also lack
    the title's article.
    """
    WORDS = 2
    """Each word of the text is a word of the title."""
    PART = 3
    """Each word of the text occurs somewhere in the title."""


class _IndexedFilm(NamedTuple):
    """A film as a search needs it. These sort in the order of equally good results."""

    negated_count: int
    title: str
    movie: str
    words: str
    """The words of the title, each with a space on both sides."""


class FilmCatalog:
    """Finds films by their titles.

    A search blocks its replica, and may have 62,000 titles to look at. So each title is prepared only once.

    Args:
        titles: The title of each film, by its id.
        imported_counts: How many ratings each film had at the start. The order of the results depends on
            these rather than on the current counts, so that a film keeps its place while somebody rates it.
    """

    def __init__(self, titles: Mapping[str, str], imported_counts: Mapping[str, int]) -> None:
        if not titles and not imported_counts:
            titles = {title: title for title in SUGGESTED_FILMS}

        self.titles = titles
        self._imported_counts = imported_counts

        self._films: dict[str, _IndexedFilm] = {}
        self._ranked: list[_IndexedFilm] = []
        self._untitled: set[str] = set()
        self._by_title: dict[str, list[str]] = {}
        self._by_title_without_article: dict[str, list[str]] = {}
        self._index({*titles, *imported_counts})

    def search(self, text: str, movies: Iterable[str]) -> list[str]:
        """Return those of `movies` whose id is `text`, or whose title contains each of its words.

        The best matches come first, then the films with the most imported ratings, then the rest by title.
        """
        wanted = set(movies)
        self._index(wanted.difference(self._films))
        return self._search_among(text, sorted(self._films[movie] for movie in wanted), len(wanted))[0]

    def search_all(self, text: str, rated: Iterable[str], limit: int) -> tuple[list[str], int]:
        """Search all films that have a title or are `rated`, much faster than `search` would.

        Returns:
            The first `limit` results, and the number of all.
        """
        untitled = set(filterfalse(self.titles.__contains__, rated))
        self._index(untitled.difference(self._films))

        films = self._ranked
        if unrated := self._untitled - untitled:
            films = [film for film in films if film.movie not in unrated]
        return self._search_among(text, films, limit)

    def _search_among(self, text: str, films: list[_IndexedFilm], limit: int) -> tuple[list[str], int]:
        words = _split_words(_normalize(text))

        # The longest word leaves the fewest titles for the others.
        matches = films
        for word in sorted(set(words), key=len, reverse=True):
            matches = [film for film in matches if word in film.title]

        whole_words = iter(matches if words else ())
        for word in sorted(set(words), key=len):
            whole_words = _select_with_word(whole_words, f" {word} ")

        # The films that the id or the title selects count only if `films`, which is sorted, has them.
        titled = sorted(self._films[movie] for movie in self._find_by_title(words))
        best = [self._films[text], *titled] if text in self._films else titled
        best = [film for film in best if bisect_left(films, film) < bisect_right(films, film)]

        ordered = dict.fromkeys(film.movie for film in (*best, *islice(whole_words, limit), *matches[:limit]))
        only_by_id = {film for film in best if not all(word in film.title for word in words)}
        return list(ordered)[:limit], len(matches) + len(only_by_id)

    def classify_result(self, text: str, movie: str) -> FilmMatch:
        """Return how well a result of `search` matches `text`."""
        if movie == text:
            return FilmMatch.ID

        self._index({movie}.difference(self._films))
        words = _split_words(_normalize(text))
        if not words or not all(f" {word} " in self._films[movie].words for word in words):
            return FilmMatch.PART
        return FilmMatch.TITLE if movie in self._find_by_title(words) else FilmMatch.WORDS

    def _find_by_title(self, words: list[str]) -> list[str]:
        key = " ".join(words)
        return self._by_title.get(key) or self._by_title_without_article.get(key, [])

    def _index(self, movies: set[str]) -> None:
        """Prepare further films for the search. Users add films by rating them."""
        self._untitled.update(movies.difference(self.titles))

        # Films that are created in the order of a search lie side by side in memory, which makes it faster.
        for movie in sorted(movies, key=lambda movie: -self._imported_counts.get(movie, 0)):
            title = _normalize(self.titles.get(movie, movie))
            count = self._imported_counts.get(movie, 0)
            film = self._films[movie] = _IndexedFilm(-count, title, movie, f" {_join_words(title)} ")
            self._ranked.append(film)

            whole, without_article = _list_spellings(title)
            for spelling in whole:
                self._by_title.setdefault(spelling, []).append(movie)

            # The names that users give to films are taken as they are.
            for spelling in without_article if movie in self.titles else ():
                self._by_title_without_article.setdefault(spelling, []).append(movie)

        if movies:
            self._ranked.sort()


def _select_with_word(films: Iterable[_IndexedFilm], padded_word: str) -> Iterator[_IndexedFilm]:
    return (film for film in films if padded_word in film.words)


def _list_spellings(title: str) -> tuple[set[str], set[str]]:
    """Return the ways to type a title in whole, and without its article.

    MovieLens writes a title as `postman, the (postino, il) (1994)`.
    """
    without_year = _YEAR.sub("", title)
    year = title.removeprefix(without_year)

    main_title = without_year.partition(" (")[0]
    whole, without_article = {without_year, main_title}, set()
    if inverted := _TRAILING_ARTICLE.fullmatch(main_title):
        whole.add(f"{inverted[2]} {inverted[1]}")
        without_article.add(inverted[1])
    elif leading := _LEADING_ARTICLE.fullmatch(main_title):
        without_article.add(leading[1])

    def spell(names: set[str]) -> set[str]:
        return {_join_words(name + suffix) for name in names for suffix in {"", year}} - {""}

    return spell(whole), spell(without_article)


def _join_words(text: str) -> str:
    return " ".join(_split_words(text))


def _split_words(text: str) -> list[str]:
    """Return the words without their punctuation, unless the text has nothing else."""
    return _WORD.findall(text) or text.split()


def _normalize(text: str) -> str:
    """Remove case, accents and apostrophes, so that `amelie` finds `Amélie`."""
    text = text.replace("'", "").replace("\N{RIGHT SINGLE QUOTATION MARK}", "")
    if text.isascii():
        return text.lower()

    decomposed = unicodedata.normalize("NFKD", text.casefold())
    return "".join(character for character in decomposed if not unicodedata.combining(character))
