"""Tables as people and spreadsheets save them: ratings, and traces for the simulator of fleets."""

import codecs
from pathlib import Path

import pytest

from analysis.simulation.fleet_requests import Keys, ServiceTime, read_trace
from server.ratings.file import read_ratings
from server.ratings.table import TableError, open_table
from server.services import ConfigurationError

FORMS = {
    "plain": "userId,movieId,rating,timestamp\n1,31,2.5,9\n7,anna b,4.0,9\n",
    "byte-order mark": "\ufeffuserId,movieId,rating,timestamp\r\n1,31,2.5,9\r\n7,anna b,4.0,9\r\n",
    "blank lines": "userId,movieId,rating,timestamp\n1,31,2.5,9\n\n  \n,,,\n7,anna b,4.0,9\n\n",
    "blanks around fields": 'userId, movieId , rating,timestamp\n1, 31, 2.5 ,9\n7, "anna b", 4.0,9\n',
    "semicolons": "userId;movieId;rating;timestamp\n1;31;2.5;9\n7;anna b;4.0;9\n",
    "tabs": "userId\tmovieId\trating\ttimestamp\n1\t31\t2.5\t9\n7\tanna b\t4.0\t9\n",
    "a line for Excel": "sep=;\r\nuserId;movieId;rating\r\n1;31;2.5\r\n7;anna b;4.0\r\n",
    "other columns": "rating,title,MOVIEID,userid\n2.5,x,31,1\n4.0,y,anna b,7\n",
}


@pytest.mark.parametrize("form", FORMS)
def test_ratings_are_the_same_in_each_form(tmp_path: Path, form: str) -> None:
    (tmp_path / "ratings").write_text(FORMS[form], newline="")
    assert read_ratings(str(tmp_path / "ratings")) == [("1", "31", 5), ("7", "anna b", 8)]


def test_a_table_in_utf_16_is_read(tmp_path: Path) -> None:
    (tmp_path / "t").write_bytes(codecs.BOM_UTF16_LE + "a,b\n1,ä\n".encode("utf-16-le"))
    with open_table(tmp_path / "t", ["b"]) as table:
        assert list(table.rows) == [(2, ["ä"])]


def test_keys_of_a_trace_have_no_blanks_around_them(tmp_path: Path) -> None:
    (tmp_path / "trace").write_text("\ufefftime, key\n0.5, anna\n1, ben\n\n")
    (batch,) = read_trace(tmp_path / "trace", 10, ServiceTime("fixed", (1.0,)), Keys(), seed=1)
    assert (batch.times, batch.keys) == ([0.5, 1.0], ["anna", "ben"])


@pytest.mark.parametrize(
    ("data", "sentence"),
    [
        (b"userId,movieId,stars\n", "the first line of .* must name the columns, and does not name 'rating'"),
        (
            b"sep=;\nuserId;movieId;rating\n\n1;31;2,5\n",
            "line 4 of .*: '2,5' is no number: write it with a point",
        ),
        (b"userId,movieId,rating\n1,31,2.7\n", "line 2 of .*: 2.7 is no rating from 0.5 to 5.0 in halves"),
        (b"userId,movieId,rating\n1,31\n", "line 2 of .* has too few columns"),
        (b"userId,movieId,rating\n1,,3\n", "line 2 of .* names no user or no film"),
        (b"userId,movieId,rating\n1,\xe4,3\n", "cannot be read: it is not text in UTF-8"),
    ],
)
def test_a_wrong_line_is_named(tmp_path: Path, data: bytes, sentence: str) -> None:
    (tmp_path / "ratings").write_bytes(data)
    with pytest.raises(ConfigurationError, match=f"RATINGS_FILE: .*{sentence}"):
        read_ratings(str(tmp_path / "ratings"))


def test_a_file_that_is_missing_is_named() -> None:
    with pytest.raises(TableError, match="/nowhere cannot be read: No such file"), open_table("/nowhere", []):
        pass
