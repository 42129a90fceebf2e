"""Refreshes the code that the walkthroughs quote and link. Run it as `python -m tools.core_walkthrough`.

A link whose text is the name of a function or class gets the line numbers of that definition. The code block
after `<!-- quote: NAME -->` gets the definition's source without its docstring, from the file that the page
links under that name. To quote only a part, name the text of its first and last lines:

    <!-- quote: Ring._search from `occupied =` to `return` -->
"""

import ast
import re
from pathlib import Path
from textwrap import dedent

PAGE = Path(__file__).parent.parent / "docs/learning/core-walkthrough.md"
PAGES = (PAGE, PAGE.with_name("deployment-walkthrough.md"))

Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef

CODE_LINK = re.compile(r"\[`(?P<name>[\w.]+)`\]\((?P<path>[^)#\s]+\.py)(?:#L\d+-L\d+)?\)")

_QUOTE = re.compile(
    r"^(?P<marker><!-- quote: (?P<name>[\w.]+)(?: from `(?P<first>[^`]+)` to `(?P<last>[^`]+)`)? -->)\n"
    r"```python\n.*?^```$",
    re.DOTALL | re.MULTILINE,
)


def update_page(text: str, folder: Path = PAGE.parent) -> str:
    """Return the text of a page in `folder` with current excerpts and line numbers.

    Raises:
        ValueError: The page names code that does not exist, or has code that it does not quote.
    """
    files = {link["name"]: folder / link["path"] for link in CODE_LINK.finditer(text)}

    def update_link(link: re.Match[str]) -> str:
        definition = find_definition(folder / link["path"], link["name"])
        return f"[`{link['name']}`]({link['path']}#L{_get_first_line(definition)}-L{definition.end_lineno})"

    def update_quote(quote: re.Match[str]) -> str:
        name = quote["name"]
        if name not in files:
            raise ValueError(f"the page quotes {name} without linking it; add a link to its file")

        lines = _read_without_docstring(files[name], name)
        if quote["first"]:
            start = _find_line(lines, quote["first"], name)
            lines = lines[start:]
            lines = lines[: _find_line(lines, quote["last"], name) + 1]
        return f"{quote['marker']}\n```python\n{dedent(''.join(lines))}```"

    if "```python" in _QUOTE.sub("", text):
        raise ValueError("a Python block quotes nothing; put <!-- quote: NAME --> on the line above it")
    return _QUOTE.sub(update_quote, CODE_LINK.sub(update_link, text))


def find_definition(file: Path, name: str) -> Definition:
    """Return the function or class with a dotted name, such as `Ring.owner`, or raise `ValueError`."""
    statements = ast.parse(file.read_text(encoding="utf-8")).body
    for part in name.split("."):
        definitions = {node.name: node for node in statements if isinstance(node, Definition)}
        if part not in definitions:
            raise ValueError(f"{file.name} does not define {name}; correct the page's link")
        definition = definitions[part]
        statements = definition.body
    return definition


def _get_first_line(definition: Definition) -> int:
    return min(node.lineno for node in (definition, *definition.decorator_list))


def _read_without_docstring(file: Path, name: str) -> list[str]:
    definition = find_definition(file, name)
    lines = file.read_text(encoding="utf-8").splitlines(keepends=True)
    start, end = _get_first_line(definition) - 1, definition.end_lineno
    if ast.get_docstring(definition) is None:
        return lines[start:end]

    docstring = definition.body[0]
    return lines[start : docstring.lineno - 1] + lines[docstring.end_lineno : end]


def _find_line(lines: list[str], text: str, name: str) -> int:
    for index, line in enumerate(lines):
        if text in line:
            return index
    raise ValueError(f"{name} has no line with `{text}`; correct the page's <!-- quote: {name} --> comment")


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(update_page(page.read_text(encoding="utf-8")), encoding="utf-8")
