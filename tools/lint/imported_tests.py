"""Checks that nothing imports a test file or a `conftest.py`: `python -m tools.lint.imported_tests`.

A test file can then be changed, moved or deleted without breaking another. import-linter cannot express this
rule, because its wildcards match only whole names.
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path


def find_violations(root: Path) -> Iterator[str]:
    """Yield a message for each import under `root/tests` that names a test file or a `conftest.py`."""
    for path in sorted((root / "tests").rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import | ast.ImportFrom) and _imports_test_file(node):
                location = f"{path.relative_to(root).as_posix()}:{node.lineno}"
                yield f"{location}: imports a test file or conftest.py; move the shared code to tests/support"


def _imports_test_file(node: ast.Import | ast.ImportFrom) -> bool:
    names = [alias.name for alias in node.names]
    if isinstance(node, ast.ImportFrom):
        package = f"tests.{node.module or ''}" if node.level else node.module
        names = [f"{package}.{name}" for name in names]
    parts = [part for name in names if name.startswith("tests.") for part in name.split(".")]
    return any(part == "conftest" or part.startswith("test_") for part in parts)


if __name__ == "__main__":
    found = list(find_violations(Path.cwd()))
    print("\n".join(found) or "Nothing imports a test file.")
    sys.exit(bool(found))
