"""Exclusions that do not exclude what they name."""

import json

import pytest

from loadbalancer.artifacts.file_selection import select_files

FILES = ("index.html", "dump.sql", "notes/plan.txt", "old notes")


@pytest.fixture
def site(tmp_path):
    (tmp_path / "site/notes").mkdir(parents=True)
    for name in FILES:
        (tmp_path / "site" / name).touch()
    return tmp_path / "site"


@pytest.mark.parametrize(
    ("pattern", "meant"),
    [
        ("./dump.sql", ["/dump.sql"]),
        ("site/notes", ["/notes"]),
        ("notes\\plan.txt", ["notes/plan.txt"]),
        ("notes, dump.sql", ["notes", "dump.sql"]),
        ("*.{sql,bak}", ["*.sql", "*.bak"]),
        (r"\.sql$", ["*.sql"]),
        ("*.SQL", ["*.sql"]),
    ],
)
def test_the_files_stay_and_the_suggestion_works(site, pattern, meant):
    selection = select_files(site, exclude=[pattern])

    assert len(selection.entries) == len(FILES)
    assert json.dumps(meant) in selection.missed_exclusions[0]
    assert len(select_files(site, exclude=meant).entries) < len(FILES)


@pytest.mark.parametrize(
    "patterns",
    [["/notes"], ["old notes"], ["*.absent"], ["./absent"], ["!./index.html"], ["*.SQL", "!dump.sql"]],
)
def test_a_pattern_that_misses_no_file_is_accepted(site, patterns):
    assert not select_files(site, exclude=patterns).missed_exclusions
