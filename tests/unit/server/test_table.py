"""CSV dialects that people and spreadsheets produce, for ratings and fleet simulation traces."""

import codecs
from pathlib import Path

import pytest

from analysis.simulation.fleet_requests import KeyDistribution, ServiceTimeDistribution, read_trace
from server.ratings import csv_table
from server.ratings.csv_import import read_ratings
from server.ratings.csv_table import CsvTableError, open_table
from server.services import ServiceConfigError

DIALECTS = {
    "plain": "userId,movieId,rating,timestamp\n1,31,2.5,9\n7,anna b,4.0,9\n",
    "byte-order mark": "\ufeffuserId,movieId,rating,timestamp\r\n1,31,2.5,9\r\n7,anna b,4.0,9\r\n",
    "blank lines": "userId,movieId,rating,timestamp\n1,31,2.5,9\n\n  \n,,,\n7,anna b,4.0,9\n\n",
    "blanks around fields": 'userId, movieId , rating,timestamp\n1, 31, 2.5 ,9\n7, "anna b", 4.0,9\n',
    "semicolons": "userId;movieId;rating;timestamp\n1;31;2.5;9\n7;anna b;4.0;9\n",
    "tabs": "userId\tmovieId\trating\ttimestamp\n1\t31\t2.5\t9\n7\tanna b\t4.0\t9\n",
    "a line for Excel": "sep=;\r\nuserId;movieId;rating\r\n1;31;2.5\r\n7;anna b;4.0\r\n",
    "other columns": "rating,title,MOVIEID,userid\n2.5,x,31,1\n4.0,y,anna b,7\n",
    "ids as floats": "userId,movieId,rating\n1.0,31.0,2.5\n7.00,anna b,4\n",
    "decimal commas": "userId;movieId;rating\r\n1;31,0;2,5\r\n7;anna b;4,0\r\n",
    "quoted decimal commas": 'userId,movieId,rating\n1,31,"2,5"\n7,anna b,"4,0"\n',
    "snake case": "user_id,movie_id,rating\n1,31,2.5\n7,anna b,4\n",
    "words in the header": "User ID|Movie-ID|Rating\n1|31|2.5\n7|anna b|4\n",
    "a title": "Ratings; March\n\nuserId,movieId,rating\n1,31,2.5\n7,anna b,4\n",
    "trailing separators": "userId,movieId,rating\n1,31,2.5,\n7,anna b,4,,\n",
    "Windows-1252 in an unused column": "userId,movieId,rating,\udce9\n1,31,2.5,Am\udce9lie\n7,anna b,4,\n",
}


@pytest.mark.parametrize("form", DIALECTS)
def test_reads_ratings_in_every_dialect(tmp_path: Path, form: str) -> None:
    (tmp_path / "ratings").write_text(DIALECTS[form], errors="surrogateescape", newline="")
    assert read_ratings(str(tmp_path / "ratings")) == [("1", "31", 5), ("7", "anna b", 8)]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_line_may_span_blocks(tmp_path, monkeypatch, encoding):
    monkeypatch.setattr(csv_table, "BLOCK_BYTES", 1)
    lines = ["a,ä\r\n", "b\r", "c\n", "d"]
    (tmp_path / "t").write_bytes("".join(lines).encode(encoding))
    assert list(csv_table.read_lines(tmp_path / "t")) == lines


def test_reads_utf_16(tmp_path: Path) -> None:
    (tmp_path / "t").write_bytes(codecs.BOM_UTF16_LE + "a,b\n1,ä\n".encode("utf-16-le"))
    with open_table(tmp_path / "t", ["b"]) as table:
        assert list(table.rows) == [(2, ["ä"])]


def test_trace_accepts_decimal_commas(tmp_path: Path) -> None:
    (tmp_path / "trace").write_text("time;seconds\n0,5;1,250\n")
    (batch,) = read_trace(
        tmp_path / "trace", 10, ServiceTimeDistribution("fixed", (1.0,)), KeyDistribution(), seed=1
    )
    assert (batch.times, batch.seconds) == ([0.5], [1.25])


def test_preserves_non_integer_ids(tmp_path: Path) -> None:
    (tmp_path / "ratings").write_text("userId,movieId,rating\n007,1.10,1\n1.000,v1.0,1\n")
    assert read_ratings(str(tmp_path / "ratings")) == [("007", "1.10", 2), ("1.000", "v1.0", 2)]


def test_trims_trace_keys(tmp_path: Path) -> None:
    (tmp_path / "trace").write_text("\ufefftime, key\n0.5, anna\n1, ben\n\n")
    (batch,) = read_trace(
        tmp_path / "trace", 10, ServiceTimeDistribution("fixed", (1.0,)), KeyDistribution(), seed=1
    )
    assert (batch.times, batch.keys) == ([0.5, 1.0], ["anna", "ben"])


@pytest.mark.parametrize(
    ("data", "pattern"),
    [
        (b"userId,movieId,stars\n", "'rating'"),
        (b"sep=;\nuserId;movieId;rating\n\n1;31;2,5,0\n", "line 4.*'2,5,0'"),
        (b"userId,movieId,rating\n1,31,2,5\n", r"line 2.* 4\b"),
        (b'userId,movieId,rating,note\n1,31,2,"a\nb"\n1,31,2,5,c\n', r"line 4.* 5\b"),
        (b'userId,movieId,rating\n1,31,"2,500"\n', "line 2.*'2,500'"),
        (b"userId,movieId,rating\n1,31,2.7\n", "line 2.*2.7.*0.5.*5.0"),
        (b"userId,movieId,rating\n1,31\n", "line 2.*columns"),
        (b"userId,movieId,rating\n1,,3\n", "line 2.*user"),
        (b"userId,movieId,rating\n1,\xe4,3\n", "line 2.*UTF-8"),
        (b"userId,movieId,rating\n" + "1,2,3\n".encode("utf-16-le"), "NUL.*UTF-8"),
        ("userId,movieId,rating\r\n".encode("utf-16") + b"1,22,3\r\n", "mixes UTF-16"),
    ],
)
def test_error_names_invalid_line(tmp_path: Path, data: bytes, pattern: str) -> None:
    (tmp_path / "ratings").write_bytes(data)
    with pytest.raises(ServiceConfigError, match=f"RATINGS_FILE: .*{pattern}"):
        read_ratings(str(tmp_path / "ratings"))


def test_error_names_missing_file() -> None:
    with pytest.raises(CsvTableError, match=r"/nowhere.*No such file"), open_table("/nowhere", []):
        pass
