"""Loads ratings and titles from the files of MovieLens, or from CSV or SQLite files with the same columns."""

import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from sys import intern

from server.ratings.csv_table import CsvTable, CsvTableError
from server.ratings.movielens import RATING_FORMATS, TITLE_FORMATS, HeaderlessFormat, open_movielens_table
from server.ratings.sqlite_table import is_sqlite_file, open_sqlite_table
from server.services import ServiceConfigError

COLUMNS = ("userId", "movieId", "rating")
TITLE_COLUMNS = ("movieId", "title")
MIN_HALF_STARS, MAX_HALF_STARS = 1, 10

_WHOLE_NUMBER = re.compile(r"([0-9]+)[.,](?!000$)0+")
"""Matches a whole number such as `12.0`, but not `12.000`, in which the point may separate thousands."""

_OTHER_FILE_KINDS = {
    b"PK\x03\x04": "a zip file; unpack it and give the path of the table inside, or save a workbook as CSV",
    b"\x1f\x8b": "a gzip file; unpack it with gunzip, and give the path of the result",
    b"version https://git-lfs": "a Git LFS pointer, not the data; run `git lfs pull` in its repository",
}


def to_half_stars(rating: object) -> int | None:
    """Convert a rating of 0.5 to 5.0 stars, in steps of 0.5, to 1 to 10. Return None for any other value."""
    if isinstance(rating, bool) or not isinstance(rating, int | float):
        return None
    doubled = 2 * rating
    return int(doubled) if MIN_HALF_STARS <= doubled <= MAX_HALF_STARS and doubled == int(doubled) else None


def read_ratings(path: str) -> list[tuple[str, str, int]]:
    """Return the (user, film, half stars) rows of a file, or no rows if `path` is empty.

    Duplicates are returned too. When the rows are loaded, the last rating for a user and film wins.

    Raises:
        ServiceConfigError: The file cannot be read, or a line is invalid.
    """
    if not path:
        return []
    try:
        with _open_table(path, "ratings", COLUMNS, RATING_FORMATS) as (table, locate):
            return list(_parse_rows(table, locate))
    except CsvTableError as error:
        raise ServiceConfigError(f"RATINGS_FILE: {error}") from None


def read_titles(path: str, variable: str = "MOVIES_FILE") -> dict[str, str]:
    """Return the title of each film in a file by the film's id, or no titles if `path` is empty.

    Raises:
        ServiceConfigError: The file cannot be read, or a line is invalid. The message names `variable`.
    """
    if not path:
        return {}

    titles = {}
    try:
        with _open_table(path, "movies", TITLE_COLUMNS, TITLE_FORMATS) as (table, locate):
            for line, (movie, title) in table.rows:
                if not movie or not title:
                    raise CsvTableError(f"{locate(line)} has an empty film or title")
                titles[_parse_id(movie)] = title
    except CsvTableError as error:
        raise ServiceConfigError(f"{variable}: {error}") from None
    return titles


def _check_file_kind(path: str) -> None:
    """Raise `CsvTableError` if a file is one of those that a download often leaves in place of the table."""
    if not os.path.isfile(path):  # A pipe can be read only once.
        return

    # The table's reader reports a file that cannot be read.
    with suppress(OSError), open(path, "rb") as file:
        start = file.read(64)
        for signature, explanation in _OTHER_FILE_KINDS.items():
            if start.startswith(signature):
                raise CsvTableError(f"{path} is {explanation}")


@contextmanager
def _open_table(
    path: str, name: str, columns: Sequence[str], formats: Sequence[HeaderlessFormat]
) -> Iterator[tuple[CsvTable, Callable[[int], str]]]:
    """Open a text file, or the table `name` of a database, with a function that says where a row is."""
    _check_file_kind(path)
    if is_sqlite_file(path):
        with open_sqlite_table(path, name, columns) as table:
            yield table, lambda row: f"row {row} of the table {name!r} in {path}"
    else:
        with open_movielens_table(path, columns, formats) as table:
            yield table, lambda line: f"line {line} of {path}"


def _parse_rows(table: CsvTable, locate: Callable[[int], str]) -> Iterator[tuple[str, str, int]]:
    parse_rating = lru_cache(lambda cell: to_half_stars(table.parse_number(cell)))
    for line, (user, movie, rating) in table.rows:
        try:
            value = parse_rating(rating)
        except ValueError as error:
            raise CsvTableError(f"{locate(line)}: {error}") from None
        if value is None:
            raise CsvTableError(f"{locate(line)}: {rating} is not a rating from 0.5 to 5.0 in steps of 0.5")
        if not user or not movie:
            raise CsvTableError(f"{locate(line)} has an empty user or film")
        yield _parse_id(user), _parse_id(movie), value


def _parse_id(cell: str) -> str:
    """Return an id without the trailing `.0` that pandas and spreadsheets append to whole numbers."""
    if not cell.isdigit() and (match := _WHOLE_NUMBER.fullmatch(cell)):
        cell = match[1]
    return intern(cell)
