"""The code blocks of the manual."""

import re
import textwrap
from collections.abc import Mapping
from functools import cache
from pathlib import PurePosixPath
from typing import NamedTuple

from tests.support.releases import ROOT

CODE_BLOCK = re.compile(r"^( *)```(\w*)\n(.*?)^\1```", re.DOTALL | re.MULTILINE)

KEY_ENTRIES = re.compile(r"<!-- keys: .*?<!-- end -->", re.DOTALL)
"""The generated parts of the configuration reference. Their examples are only fragments of a file."""


class Example(NamedTuple):
    """A code block. `language` is empty if the block names none."""

    page: str
    language: str
    text: str


class Manual:
    """The README and the pages below `docs`, given as their text by their path."""

    def __init__(self, pages: Mapping[str, str]) -> None:
        self.examples = [
            Example(page, language, textwrap.dedent(text))
            for page, content in sorted(pages.items())
            for _, language, text in CODE_BLOCK.findall(KEY_ENTRIES.sub("", content))
        ]

    def find_blocks(self, text: str, *page_names: str) -> list[str]:
        """Return the code blocks that contain `text`, on the pages with these file names."""
        return [
            example.text
            for example in self.examples
            if text in example.text and PurePosixPath(example.page).name in page_names
        ]


@cache
def read_current_manual() -> Manual:
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    return Manual({str(file.relative_to(ROOT)): file.read_text() for file in files})
