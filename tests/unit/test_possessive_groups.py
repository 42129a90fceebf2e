"""No regular expression depends on the patch level of Python.

Early releases of 3.11 keep the input that the last, failed repetition of a possessive group has consumed.
`(?:X)*+` can then match too much or too little. `(?>X)*+` means the same, and works in every release.
"""

import re

import pytest

from tests.support.releases import PACKAGES, ROOT

POSSESSIVE_END = r"\)(?:[*+?]|\{[\d,]+\})\+"
TOKEN = re.compile(rf"\\.|\[(?:\\.|[^]\\])*\]|\(\?>|\(|{POSSESSIVE_END}|\)")
"""Matches an escape, a character class, or the start or the end of a group."""


def has_unsafe_group(line):
    starts = []
    for token in TOKEN.findall(line):
        if token.startswith("("):
            starts.append(token)
        elif token.startswith(")"):
            start = starts.pop() if starts else ""
            if token != ")" and start != "(?>":
                return True
    return False


@pytest.mark.parametrize(
    ("pattern", "is_unsafe"),
    [("(?:a(?!b))*+", True), ("((?>a)b){2,}+", True), ("(?>a(?!b))*+", False), (r"[()*+](a)*\)++", False)],
)
def test_unsafe_groups_are_recognized(pattern, is_unsafe):
    assert has_unsafe_group(pattern) == is_unsafe


def test_every_possessive_group_is_atomic():
    raw_string = re.compile(r"""\b(?:r[bf]?)(["'])(.*?)\1""")
    unsafe = []
    for file in (file for package in PACKAGES for file in (ROOT / package).rglob("*.py")):
        source = file.read_text()
        if re.search(POSSESSIVE_END, source):
            unsafe += [(file.name, text) for _, text in raw_string.findall(source) if has_unsafe_group(text)]

    assert not unsafe, "start each of these possessive groups with (?>"
