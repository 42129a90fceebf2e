"""Tables in CSV, as people and spreadsheets save them.

The first line names the columns, in any order and any letter case; columns that nobody wants are ignored.
Separators may be commas, semicolons or tabs. Empty lines are skipped, and blanks around a cell are cut.
"""

import codecs
import csv
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

SEPARATORS = ",;\t"


class TableError(ValueError):
    """A table cannot be read; the text names the file, the line and the reason."""


@dataclass(frozen=True)
class Table:
    """A table that is open.

    Args:
        columns: Those of the wanted columns that it has, in the order in which they were wanted.
        rows: Each line's number, and its cells of these columns.
    """

    columns: tuple[str, ...]
    rows: Iterator[tuple[int, list[str]]]


@contextmanager
def open_table(path: str | Path, needed: Sequence[str], optional: Sequence[str] = ()) -> Iterator[Table]:
    """Read a table for the duration of a `with` block.

    Args:
        path: The file, in UTF-8, or in UTF-16 with a byte-order mark.
        needed: Names of columns that it must have.
        optional: Names of columns that it may have.

    Raises:
        TableError: The file cannot be read, a column is missing, or a line is too short; also from the rows.
    """
    try:
        with Path(path).open("rb") as file:
            is_wide = file.read(2) in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
        with Path(path).open(newline="", encoding="utf-16" if is_wide else "utf-8-sig") as file:
            head, line = file.readline(), 1
            if head.strip().lower() in {f"sep={separator}" for separator in SEPARATORS}:
                head, line = file.readline(), 2  # Excel writes the first line for itself.
            separator = max(SEPARATORS, key=head.count)
            names = [name.strip().lower() for name in next(csv.reader([head], delimiter=separator), [])]
            if missing := [name for name in needed if name.lower() not in names]:
                raise TableError(
                    f"the first line of {path} must name the columns, and does not name {missing[0]!r}"
                )
            columns = tuple(name for name in (*needed, *optional) if name.lower() in names)
            rows = csv.reader(file, delimiter=separator, skipinitialspace=True)
            places = [names.index(name.lower()) for name in columns]
            yield Table(columns, _cells(path, enumerate(rows, line + 1), places))
    except OSError as error:
        raise TableError(f"{path} cannot be read: {error.strerror}") from None
    except UnicodeError:
        raise TableError(f"{path} cannot be read: it is not text in UTF-8") from None
    except csv.Error as error:
        raise TableError(f"{path} cannot be read: {error}") from None


def number(cell: str) -> float:
    """Read a number.

    Raises:
        ValueError: It is none. The text says so.
    """
    try:
        return float(cell)
    except ValueError:
        remedy = ": write it with a point" if re.fullmatch(r"-?[0-9]+,[0-9]+", cell) else ""
        raise ValueError(f"{cell[:40]!r} is no number{remedy}") from None


def _cells(
    path: str | Path, rows: Iterator[tuple[int, list[str]]], places: Sequence[int]
) -> Iterator[tuple[int, list[str]]]:
    for line, row in rows:
        cells = [cell.strip() for cell in row]
        if not any(cells):
            continue
        if len(cells) <= max(places):
            raise TableError(f"line {line} of {path} has too few columns")
        yield line, [cells[place] for place in places]
