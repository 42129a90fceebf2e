"""Checks that replicas and instances change only through their owners: `python -m tools.lint.ownership`.

Only the module that defines `Replica` or `Instance` may assign to its fields. Only `ReplicaSet`, which checks
the fleet's lock, may change membership and heartbeat counts.

The check goes by names, not types. It covers the modules that import from `loadbalancer.fleet` or
`loadbalancer.platform`, and lists the variables there that hold another class with a field of the same name.
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

MODEL = "loadbalancer/fleet/model"
OWNERS = {
    "Replica": f"{MODEL}/replica.py",
    "Instance": f"{MODEL}/instance.py",
    "InstanceRuntime": f"{MODEL}/instance_runtime.py",
    "InstanceHealth": f"{MODEL}/instance_health.py",
}
REPLICA_SET = f"{MODEL}/replica_set.py"

LOCKED_METHODS = {
    "mark_member",
    "mark_leaving",
    "mark_gone",
    "count_missed_heartbeat",
    "reset_missed_heartbeats",
}
LIST_MUTATORS = {"append", "extend", "insert", "remove", "pop", "clear", "sort", "reverse"}

OTHER_OBJECTS = {
    "self",
    "self._backend",
    "self.backend",
    "self.health",
    "self.upstream",
    "self._replica_set",
    "self.replica_set",
    "replica_set",
    "problem",
    "preparation",
    "raw",
    "subject",
}
"""Variables that never hold a replica or an instance outside the owning modules."""


def find_violations(root: Path) -> Iterator[str]:
    """Yield a message for each change that bypasses the owner, in the project at `root`."""
    fields = {field for name, path in OWNERS.items() for field in _list_fields(root / path, name)}
    for path in sorted((root / "loadbalancer").rglob("*.py")):
        source, module = path.read_text(), path.relative_to(root).as_posix()
        if "loadbalancer.fleet" not in source and "loadbalancer.platform" not in source:
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Attribute) and (message := _check_attribute(node, module, fields)):
                yield f"{module}:{node.lineno}: {ast.unparse(node)}: {message}"


def _list_fields(path: Path, class_name: str) -> list[str]:
    (definition,) = [
        node
        for node in ast.parse(path.read_text()).body
        if isinstance(node, ast.ClassDef) and node.name == class_name
    ]
    return [ast.unparse(node.target) for node in definition.body if isinstance(node, ast.AnnAssign)]


def _check_attribute(node: ast.Attribute, module: str, fields: set[str]) -> str:
    """Return what is wrong with this use of an attribute, or an empty string."""
    receiver = ast.unparse(node.value)
    if not isinstance(node.ctx, ast.Load) and node.attr in fields and receiver not in OTHER_OBJECTS:
        return "call a method of Replica or Instance instead of assigning to its field"
    is_mutator = node.attr in LIST_MUTATORS
    if is_mutator and receiver.endswith(".instances") and module != OWNERS["Replica"]:
        return "call a method of Replica instead of changing its instances"
    if (
        node.attr in LOCKED_METHODS or (is_mutator and receiver.endswith(".replicas"))
    ) and module != REPLICA_SET:
        return "call a method of ReplicaSet, which checks the lock"
    return ""


if __name__ == "__main__":
    violations = list(find_violations(Path.cwd()))
    print("\n".join(violations) or "Replicas and instances change only through their owners.")
    sys.exit(bool(violations))
