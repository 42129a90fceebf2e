"""The walkthrough of the core names functions that exist, and the lock modes that they use."""

import ast
import re

from analysis import CHECKOUT

PAGE = CHECKOUT / "docs/learning/core-walkthrough.md"
CODE_LINK = r"\[`([\w.]+)`\]\((\S+?\.py)\)"


def find_definition(name: str, link: str) -> ast.AST:
    node: ast.AST = ast.parse((PAGE.parent / link).read_text())
    for part in name.split("."):
        children = {getattr(child, "name", ""): child for child in ast.iter_child_nodes(node)}
        assert part in children, f"{link} does not define {name}"
        node = children[part]
    return node


def test_linked_functions_exist() -> None:
    links = re.findall(CODE_LINK, PAGE.read_text())
    assert len(links) == PAGE.read_text().count(".py)") > 0
    for name, link in links:
        find_definition(name, link)


def test_steps_hold_the_lock_as_shown() -> None:
    steps = re.findall(rf"^\| \d \| {CODE_LINK} .*\| `(\w+)` \|$", PAGE.read_text(), re.MULTILINE)
    assert steps
    for name, link, mode in steps:
        assert f"lock.{mode}()" in ast.unparse(find_definition(name, link)), name
