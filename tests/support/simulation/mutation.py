"""Tests the grader by mutation: every mutant of a right solution is rejected, or is known to be right.

    python -m tests.support.simulation.mutation [EXERCISE...]

`right_mutants.toml` gives, for each mutant that passes, the argument why it still meets its task.
"""

import ast
import copy
import sys
import tomllib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from analysis.simulation import exercises, trials
from analysis.simulation.parallel import parallel_map
from tests.support.simulation.student_solutions import VOLATILE_STORAGE, grade_source, list_right_solutions

COMPARISONS: dict[type[ast.cmpop], list[type[ast.cmpop]]] = {
    ast.Gt: [ast.GtE, ast.NotEq],
    ast.GtE: [ast.Gt, ast.NotEq],
    ast.Lt: [ast.LtE, ast.NotEq],
    ast.LtE: [ast.Lt, ast.Eq],
    ast.Eq: [ast.NotEq],
    ast.NotEq: [ast.Eq],
    ast.In: [ast.NotIn],
    ast.NotIn: [ast.In],
}
EXPRESSIONS = {
    "max": ["min"],
    "self.id": ["'n1'"],
    "self.majority": ["self.majority - 1", "self.majority + 1", "2"],
    "self.nodes": ["self.others", "self.nodes[:3]"],
    "self.others": ["self.others[1:]"],
    "self.quorum": ["self.wait_any"],
}
RIGHT_MUTANTS: dict[str, dict[str, str]] = tomllib.loads(
    Path(__file__).with_name("right_mutants.toml").read_text()
)


class Mutant(NamedTuple):
    exercise: str
    name: str
    source: str

    @property
    def is_known_right(self) -> bool:
        return self.name in RIGHT_MUTANTS.get(self.exercise, {})


def list_replacements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield what one node of a syntax tree can be mutated into."""
    if isinstance(node, ast.Compare):
        for operator in COMPARISONS.get(type(node.ops[0]), ()):
            yield ast.Compare(node.left, [operator()], node.comparators)
        yield from (ast.Constant(True), ast.Constant(False))
    elif isinstance(node, ast.BinOp):
        yield from (node.left, node.right)
    elif isinstance(node, ast.Name | ast.Attribute):
        yield from (ast.parse(text, mode="eval").body for text in EXPRESSIONS.get(ast.unparse(node), ()))
    elif isinstance(node, ast.Call) and ast.unparse(node.func) == "max":
        arguments = node.args if len(node.args) > 1 else [ast.Subscript(node.args[0], ast.Constant(0))]
        yield from arguments
    elif isinstance(node, ast.Starred):
        yield ast.Starred(ast.List([]))
    elif isinstance(node, ast.Raise) or (
        isinstance(node, ast.Expr) and not isinstance(node.value, ast.Constant)
    ):
        yield ast.Pass()
    elif isinstance(node, ast.Assign) and isinstance(node.targets[-1], ast.Subscript):
        yield ast.Assign(node.targets[:-1], node.value, lineno=0) if node.targets[:-1] else ast.Pass()


class Replacer(ast.NodeTransformer):
    def __init__(self, old: ast.AST, new: ast.AST) -> None:
        self.old, self.new = old, new

    def visit(self, node: ast.AST) -> ast.AST:
        return self.new if node is self.old else self.generic_visit(node)


def mutate(source: str) -> Iterator[tuple[str, str]]:
    """Yield the description and the source of each program that differs from `source` in one place."""
    yield "storage is volatile", source.replace(*VOLATILE_STORAGE)
    tree = ast.parse(source)
    for method in (
        node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ):
        for node in (node for statement in method.body for node in ast.walk(statement)):
            for replacement in list_replacements(node):
                clone, old, new = copy.deepcopy((tree, node, replacement))
                change = f"{method.name}: {ast.unparse(node)[:50]} => {ast.unparse(replacement)[:50]}"
                yield change, ast.unparse(Replacer(old, new).visit(clone))


def list_mutants(exercise: str) -> list[Mutant]:
    mutants, seen = [], Counter[str]()
    for solution, source in list_right_solutions(exercise).items():
        for change, mutated in mutate(source):
            seen[name := f"{solution}, {change}"] += 1
            mutants.append(Mutant(exercise, name + (f" ({seen[name]})" if seen[name] > 1 else ""), mutated))
    return mutants


def grade_mutant(mutant: Mutant) -> trials.TrialGrade:
    return grade_source(mutant.exercise, mutant.source)[-1].grade


def main(names: list[str]) -> int:
    """Print the mutants whose grade is unexpected and a count for each exercise. Return the exit status."""
    surprises = 0
    for exercise in names or exercises.load_exercises():
        mutants, grades = list_mutants(exercise), Counter[str]()
        for mutant, grade in zip(mutants, parallel_map(grade_mutant, mutants), strict=True):
            grades[grade.name.lower()] += 1
            if (grade is trials.TrialGrade.RIGHT) != mutant.is_known_right:
                surprises += 1
                print(f"{exercise}: unexpectedly {grade.name.lower()}: {mutant.name}", flush=True)
        print(f"{exercise}: {len(mutants)} mutants, {dict(grades)}", flush=True)
    return int(surprises > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
