"""The public Python API (see CONTRIBUTING.md) keeps the names, methods and arguments of earlier releases."""

import ast
import inspect
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest

from tests.support.releases import WITH_IMPORT_ALIASES, extract_release

Function = ast.FunctionDef | ast.AsyncFunctionDef

IMPORT = re.compile(r"from ((?:analysis|server)[\w.]*) import ([\w, ]+)")


def find_public_names(release: Path) -> Iterator[tuple[str, str]]:
    """Yield the module and the name of everything that the release offered."""
    for path in release.glob("loadbalancer/routing/[a-z]*.py"):
        for node in ast.parse(path.read_text()).body:
            if isinstance(node, Function | ast.ClassDef) and not node.name.startswith("_"):
                yield f"loadbalancer.routing.{path.stem}", node.name
    simulator = release / "analysis/simulation"
    for path in (
        simulator / "__init__.py",
        simulator / "exercises/ladder.toml",
        *simulator.glob("algorithms/*.py"),
        *simulator.glob("exercises/solutions/*.py"),
        *release.glob("docs/**/*.md"),
    ):
        for module, names in IMPORT.findall(path.read_text()):
            yield from ((module, name.split()[0]) for name in names.split(","))


def assert_same_interface(released: ast.stmt, current: object) -> None:
    current = getattr(current, "__func__", current)
    if isinstance(released, ast.ClassDef):
        for node in released.body:
            if isinstance(node, Function) and (node.name == "__init__" or not node.name.startswith("_")):
                assert_same_interface(node, inspect.getattr_static(current, node.name))
    elif isinstance(released, Function) and inspect.isfunction(current):
        parameters = list(inspect.signature(current).parameters)
        positional = [argument.arg for argument in released.args.posonlyargs + released.args.args]
        assert parameters[: len(positional)] == positional, current
        assert {argument.arg for argument in released.args.kwonlyargs} <= set(parameters), current


@pytest.mark.slow
@pytest.mark.filterwarnings("error::DeprecationWarning")
@pytest.mark.parametrize("commit", WITH_IMPORT_ALIASES)
def test_public_api_is_unchanged(tmp_path: Path, commit: str) -> None:
    paths = ("loadbalancer/routing", "server", "analysis/simulation", "docs")
    release = extract_release(commit, tmp_path, paths)
    names = set(find_public_names(release))
    assert {("loadbalancer.routing.ring", "Ring"), ("analysis.simulation", "Register")} <= names
    for module, name in sorted(names):
        location = release / module.replace(".", "/")
        if (location / f"{name}.py").exists():
            import_module(f"{module}.{name}")
            continue
        current = getattr(import_module(module), name)
        source = location.with_suffix(".py")
        for node in ast.parse(source.read_text()).body if source.exists() else ():
            if getattr(node, "name", None) == name:
                assert_same_interface(node, current)
