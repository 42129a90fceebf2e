"""Tables in CSV, as people and spreadsheets save them.

A header row names the columns in any order, letter case and style (`userId`, `user_id`, `User ID`). Title
rows may precede it, and other columns are ignored. Separators may be commas, semicolons, tabs or vertical
bars. Empty lines are skipped, and cells are stripped of surrounding whitespace.
"""

import csv
import io
import re
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import webencodings

SEPARATORS = ",;\t|"

MAX_HEADER_LINE = 20
"""The header row must appear within this many lines."""

BLOCK_BYTES = 1024 * 1024

_DECIMAL_COMMA = re.compile(r"[-+]?[0-9]*,[0-9]+(?:[eE][-+]?[0-9]+)?")
_THOUSANDS_COMMA = re.compile(r"[-+]?[1-9][0-9]{0,2},[0-9]{3}")
_UNDECODED_BYTE = re.compile("[\udc80-\udcff]")

_MISREAD_CRLF = b"\r\n".decode("utf-16-le")
"""The unassigned code point that ends an 8-bit line which was appended to a UTF-16 file."""


class CsvTableError(ValueError):
    """A CSV file cannot be read. The message gives the file, the reason and, if known, the line."""


@dataclass(frozen=True)
class CsvTable:
    """An open CSV table.

    Args:
        columns: The requested columns that are present, in the requested order.
        rows: The line number of each row, and its cells in those columns.
    """

    columns: tuple[str, ...]
    rows: Iterator[tuple[int, list[str]]]
    separator: str

    def parse_number(self, cell: str) -> float:
        """Parse a number with a decimal point or a decimal comma.

        Raises:
            ValueError: The cell is not a number, or its comma is ambiguous.
        """
        # Spreadsheets separate cells with semicolons in the locales where the comma is the decimal sign.
        if "," in cell and self.separator != ";" and _THOUSANDS_COMMA.fullmatch(cell):
            raise ValueError(
                f"{cell!r} is ambiguous: write {cell.replace(',', '.')} or {cell.replace(',', '')}"
            )
        try:
            return float(cell.replace(",", ".") if "," in cell and _DECIMAL_COMMA.fullmatch(cell) else cell)
        except ValueError:
            raise ValueError(f"{cell[:40]!r} is not a number") from None


@dataclass(frozen=True)
class _Header:
    line: int
    separator: str
    names: list[str]


def find_column(names: Sequence[str], column: str) -> int | None:
    """Return the index of `column` in `names`, or None if it is missing.

    Case is ignored. If no name matches, spaces, underscores and punctuation are ignored too.
    """
    for normalize in (str.lower, _normalize_name):
        normalized = [normalize(name) for name in names]
        if normalize(column) in normalized:
            return normalized.index(normalize(column))
    return None


@contextmanager
def open_table(path: str | Path, required: Sequence[str], optional: Sequence[str] = ()) -> Iterator[CsvTable]:
    """Open a CSV file as a context manager, selecting the `required` and `optional` columns.

    The file must be UTF-8 or UTF-16, but ignored columns may contain bytes from any code page.

    Raises:
        CsvTableError: The file cannot be read, a column is missing, or a row does not match the header.
            Iterating over the rows can also raise it.
    """
    try:
        with closing(read_lines(path)) as lines:
            header = _read_header(path, lines, required)
            indexes = {
                name: index
                for name in (*required, *optional)
                if (index := find_column(header.names, name)) is not None
            }
            rows = _read_rows(path, lines, header, list(indexes.values()))
            yield CsvTable(tuple(indexes), rows, header.separator)
    except csv.Error as error:
        raise CsvTableError(f"{path} cannot be read: {error}") from None


def read_lines(path: str | Path) -> Generator[str, None, None]:
    """Yield the lines of a file with their endings. A byte that is not valid UTF-8 becomes a surrogate.

    Raises:
        CsvTableError: The file cannot be read, or is not text.
    """
    try:
        with Path(path).open("rb") as file:
            blocks = iter(lambda: file.read(BLOCK_BYTES), b"")
            rest = ""
            for text in webencodings.iter_decode(blocks, "utf-8", "surrogateescape")[0]:
                if "\0" in text:
                    raise CsvTableError(f"{path} has NUL bytes, as UTF-16 does; save the file as UTF-8")
                if _MISREAD_CRLF in text:
                    raise CsvTableError(f"{path} mixes UTF-16 with another encoding; save the file as UTF-8")

                # The last line may continue in the next block.
                *lines, rest = io.StringIO(rest + text, newline="")
                yield from lines

            if rest:
                yield rest
    except OSError as error:
        raise CsvTableError(f"{path} cannot be read: {error.strerror}") from None
    except UnicodeDecodeError as error:
        raise CsvTableError(f"{path} is not valid {error.encoding.upper()}; save the file as UTF-8") from None


def _normalize_name(name: str) -> str:
    return re.sub(r"[\W_]", "", name).lower()


def _read_header(path: str | Path, lines: Iterable[str], required: Sequence[str]) -> _Header:
    """Read lines up to the first one that names all `required` columns, and return it as the header."""
    fewest_missing = list(required)
    for line, text in enumerate(islice(lines, MAX_HEADER_LINE), start=1):
        for separator in sorted(SEPARATORS, key=text.count, reverse=True):
            cells = next(csv.reader([text], delimiter=separator, skipinitialspace=True), [])
            header = _Header(line, separator, [cell.strip() for cell in cells])
            missing = [name for name in required if find_column(header.names, name) is None]
            if not missing:
                return header
            fewest_missing = min(fewest_missing, missing, key=len)
    raise CsvTableError(f"{path} needs a header row that names the column {fewest_missing[0]!r}")


def _read_rows(
    path: str | Path, lines: Iterable[str], header: _Header, indexes: Sequence[int]
) -> Iterator[tuple[int, list[str]]]:
    reader = csv.reader(lines, delimiter=header.separator, skipinitialspace=True)
    width, last_index = len(header.names), max(indexes, default=0)
    for row in reader:
        line = header.line + reader.line_num
        cells = [cell.strip() for cell in row]
        if not any(cells):
            continue
        if len(cells) <= last_index:
            raise CsvTableError(f"line {line} of {path} has too few columns")
        if len(cells) > width and any(cells[width:]):
            raise CsvTableError(
                f"line {line} of {path} has {len(cells)} cells, but the header has {width}: "
                f"put quotes around a value that contains {header.separator!r}"
            )
        selected = [cells[index] for index in indexes]
        if not (text := "".join(selected)).isascii() and _UNDECODED_BYTE.search(text):
            raise CsvTableError(f"line {line} of {path} is not text in UTF-8; save the file as UTF-8")
        yield line, selected
