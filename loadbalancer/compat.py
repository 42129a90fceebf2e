"""Import hook that keeps renamed modules, classes and functions importable under their old names.

`renamed.toml` in each top-level package maps old names to new ones. The hook reads it only after an import
or an attribute lookup has failed, so code that uses current names never loads it. Each use of an old name
emits a `DeprecationWarning`.

`loadbalancer` and `server` are deployed separately and may not import each other, so both contain this file.
A test keeps the code of the two copies identical.
"""

from __future__ import annotations

import os
import sys
import warnings
from importlib import import_module
from importlib.machinery import ExtensionFileLoader, ModuleSpec, PathFinder

TYPE_CHECKING = False  # Importing `typing` would delay the early bind of the listening port.
if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import ModuleType
    from typing import Any


def install(package: str) -> None:
    """Make the old names in a top-level package importable. Call this from its `__init__.py`."""
    module = sys.modules[package]
    finder = RenamedModuleFinder(package, os.path.join(module.__path__[0], "renamed.toml"))
    finder.add_old_names(module)
    # The hook takes the place of the standard finder only, so the finders of other tools keep their priority.
    sys.meta_path.insert(sys.meta_path.index(PathFinder), finder)


class RenamedModuleFinder:
    """Finds the modules of one package, under their current names and under their old ones."""

    def __init__(self, package: str, table_path: str) -> None:
        self._prefix = f"{package}."
        self._table_path = table_path
        self._table: dict[str, Any] = {}

    def find_spec(
        self, name: str, path: Sequence[str] | None, _target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        """Return the spec of a module of the package, or None if it has never existed."""
        if not name.startswith(self._prefix):
            return None
        spec = PathFinder.find_spec(name, path)
        # A spec without a loader is a plain directory, such as one where a moved package left `__pycache__`.
        if spec is None or spec.loader is None:
            if name not in self._load_table()["modules"]:
                return None
            spec = ModuleSpec(name, None, is_package=True)
        spec.loader = _Loader(self, spec.loader)  # type: ignore[assignment]
        return spec

    def add_old_names(self, module: ModuleType) -> None:
        """Give a module a `__getattr__` (PEP 562) that resolves the names that it used to have."""
        vars(module).setdefault("__getattr__", lambda name: self._resolve(module, name))

    def add_old_names_to_loaded_modules(self) -> None:
        """Call `add_old_names` for every module of the package that has been imported."""
        for name, module in list(sys.modules.items()):
            if name.startswith(self._prefix) and module is not None:
                self.add_old_names(module)

    def new_module_name(self, name: str) -> str:
        """Return the current name of a module."""
        return str(self._load_table()["modules"].get(name, name))

    def _resolve(self, module: ModuleType, name: str) -> object:
        old_module = module.__name__
        # `from package import submodule` probes for an attribute before it imports the submodule.
        if not name.startswith("__") and not _has_submodule(module, name):
            new_name = self._load_table()["names"].get(old_module, {}).get(name, name)
            new_module, _, new_name = new_name.rpartition(".")
            new_module = new_module or self.new_module_name(old_module)
            if (new_module, new_name) != (old_module, name):
                namespace = vars(import_module(new_module))
                if new_name in namespace:
                    _warn(f"{old_module}.{name}", f"{new_module}.{new_name}", stacklevel=4)
                    return namespace[new_name]
        raise AttributeError(f"module {old_module!r} has no attribute {name!r}")

    def _load_table(self) -> dict[str, Any]:
        if not self._table:
            import tomllib

            with open(self._table_path, "rb") as file:
                self._table = tomllib.load(file)
        return self._table


class _Loader:
    """Wraps the loader of an existing module. Without one, it creates the alias of a moved module."""

    def __init__(self, finder: RenamedModuleFinder, loader: Any) -> None:
        self._finder = finder
        self._loader = loader

    def __getattr__(self, name: str) -> object:
        return getattr(self._loader, name)

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec) if self._loader else None

    def exec_module(self, module: ModuleType) -> None:
        if self._loader and module.__spec__:
            module.__spec__.loader = module.__loader__ = self._loader
            self._loader.exec_module(module)
        else:
            _warn(module.__name__, self._finder.new_module_name(module.__name__), stacklevel=3)
        self._finder.add_old_names(module)

        # The modules that mypyc has compiled load each other directly, without asking any finder.
        if isinstance(self._loader, ExtensionFileLoader):
            self._finder.add_old_names_to_loaded_modules()


def _has_submodule(module: ModuleType, name: str) -> bool:
    spec = PathFinder.find_spec(f"{module.__name__}.{name}", vars(module).get("__path__", []))
    return spec is not None and spec.loader is not None


def _warn(old_name: str, new_name: str, stacklevel: int) -> None:
    warnings.warn(f"{old_name} is deprecated; use {new_name}", DeprecationWarning, stacklevel=stacklevel)
