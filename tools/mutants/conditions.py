"""Finds the mutants of a file, and imports the file so that each of them can be switched on."""

import ast
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType

_SWITCH_NAME = "__mutants__"


@dataclass(frozen=True)
class Mutant:
    """A constant in the place of the condition of an `if`, or of one of its operands."""

    path: Path
    line: int
    expression: str
    constant: bool

    def __str__(self) -> str:
        return f"{self.path}:{self.line}: `{self.expression}` is always {self.constant}"


class Switch(MetaPathFinder):
    """Holds all mutants of some files, and activates one of them. The files on the disk stay as they are.

    Attributes:
        mutants: A mutant's number is its index in this list.
        active: The number of the mutant that is switched on.
        reached: The mutants whose expression has had another value than their constant.
    """

    def __init__(self, paths: Sequence[Path]) -> None:
        self.mutants: list[Mutant] = []
        self.active: int | None = None
        self.reached: set[int] = set()
        self._code = {str(path.resolve()): self._compile(path) for path in paths}

    def install(self) -> None:
        """Take over the import of the files, which must not have been imported yet."""
        sys.meta_path.insert(0, self)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(fullname, path)
        if spec is None or spec.origin is None or spec.origin not in self._code:
            return None

        spec.loader = _Loader(fullname, spec.origin, self._code[spec.origin], self)
        return spec

    def observe(self, number: int, value: object) -> bool:
        """Return the truth of a mutant's original expression, and note whether the mutant would differ."""
        truth = bool(value)
        if truth != self.mutants[number].constant:
            self.reached.add(number)
        return truth

    def _compile(self, path: Path) -> CodeType:
        tree = ast.parse(path.read_text(encoding="utf-8"))
        self._add_mutants(path, tree)
        return compile(ast.fix_missing_locations(tree), path.resolve(), "exec")

    def _add_mutants(self, path: Path, tree: ast.Module) -> None:
        statements = [node for node in ast.walk(tree) if isinstance(node, ast.If)]

        for statement in sorted(statements, key=lambda statement: statement.lineno):
            test = statement.test
            text = ast.unparse(test)
            if "TYPE_CHECKING" in text:
                continue

            # An operand has no effect if it is always true beside `and`, or always false beside `or`.
            if isinstance(test, ast.BoolOp):
                neutral = isinstance(test.op, ast.And)
                test.values = [
                    self._wrap(operand, Mutant(path, operand.lineno, ast.unparse(operand), neutral))
                    for operand in test.values
                ]

            statement.test = self._wrap(test, Mutant(path, statement.lineno, text, False))

    def _wrap(self, expression: ast.expr, mutant: Mutant) -> ast.expr:
        """Return an expression that is the mutant's constant while the mutant is active."""
        number = len(self.mutants)
        self.mutants.append(mutant)

        is_active = ast.parse(f"{_SWITCH_NAME}.active == {number}", mode="eval").body
        observe = ast.parse(f"{_SWITCH_NAME}.observe", mode="eval").body
        original = ast.Call(observe, [ast.Constant(number), expression], [])
        return ast.IfExp(is_active, ast.Constant(mutant.constant), original)


class _Loader(SourceFileLoader):
    def __init__(self, fullname: str, path: str, code: CodeType, switch: Switch) -> None:
        super().__init__(fullname, path)
        self._code = code
        self._switch = switch

    def get_code(self, fullname: str) -> CodeType:
        return self._code

    def exec_module(self, module: ModuleType) -> None:
        setattr(module, _SWITCH_NAME, self._switch)
        super().exec_module(module)
