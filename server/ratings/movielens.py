"""Reads the files of the older MovieLens data sets, which have no header row.

Their columns are known only by position. A file is therefore read in this way only if its first line has
exactly the shape of one of these formats.
"""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from server.ratings.csv_table import CsvTable, CsvTableError, open_table, read_lines

MAX_FIRST_LINE_LENGTH = 4096


@dataclass(frozen=True)
class HeaderlessFormat:
    """A file format with a fixed order of columns and no quoting. `first_line` is a regular expression."""

    separator: str
    first_line: str


RATING_FORMATS = (
    # u.data has a user, a film, a rating and a Unix time, separated by tabs.
    HeaderlessFormat("\t", r"\d+\t\d+\t[\d.]+\t\d{9,10}"),
    # ratings.dat: 7::42::3.5::1000000000
    HeaderlessFormat("::", r"\d+::\d+::[\d.]+::\d+"),
)
TITLE_FORMATS = (
    # u.item: 42|A Title (1999)|01-Jan-1999||URL|0|1|…, with a flag for each of 19 genres.
    HeaderlessFormat("|", r"\d+(\|[^|]*){4}(\|[01]){19}"),
    # movies.dat: 42::A Title (1999)::Comedy|Drama
    HeaderlessFormat("::", r"\d+::.+::\D*"),
)


@contextmanager
def open_movielens_table(
    path: str, columns: Sequence[str], formats: Sequence[HeaderlessFormat]
) -> Iterator[CsvTable]:
    """Open a file that starts with `columns` in one of `formats`, or else has a header row that names them.

    Raises:
        CsvTableError: The file cannot be read, or a line is invalid.
    """
    # Docker mounts an empty directory in place of a file that the host lacks.
    if os.path.isdir(path):
        raise CsvTableError(
            f"{path} is a directory; give the absolute path of an existing file. If the path was wrong, "
            "Docker may have created this directory"
        )

    # A pipe can be read only once, so its first line cannot be examined in advance.
    first_line = next(_read_lines(path), (0, ""))[1] if os.path.isfile(path) else ""

    for format in formats:
        if re.fullmatch(format.first_line, first_line[:MAX_FIRST_LINE_LENGTH]):
            rows = _read_rows(path, format.separator, len(columns))
            yield CsvTable(tuple(columns), rows, format.separator)
            return

    with open_table(path, columns) as table:
        yield table


def _read_rows(path: str, separator: str, width: int) -> Iterator[tuple[int, list[str]]]:
    for number, line in _read_lines(path):
        cells = line.split(separator)
        if len(cells) < width:
            raise CsvTableError(f"line {number} of {path} has too few columns")
        yield number, [cell.strip() for cell in cells[:width]]


def _read_lines(path: str) -> Iterator[tuple[int, str]]:
    """Yield each line that is not blank, with its number."""
    for number, line in enumerate(read_lines(path), start=1):
        if line.strip():
            yield number, _decode_latin_1(line.rstrip())


def _decode_latin_1(line: str) -> str:
    """Read a line that was not valid UTF-8 as Latin-1, in which the oldest data sets have their titles."""
    try:
        line.encode()
    except UnicodeEncodeError:
        return line.encode(errors="surrogateescape").decode("latin-1")
    return line
