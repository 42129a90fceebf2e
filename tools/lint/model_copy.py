"""A mypy plugin that checks the keys of `model_copy(update=…)`, because pydantic ignores a mistyped one.

The check is a plugin because it needs the type of the model. It covers:

- the literal keys of a dictionary that is written in the call, or built in a variable of the same function;
- the keyword arguments for the `COPY_METHODS`.

It checks neither computed keys nor values.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import cast

from mypy import nodes, types
from mypy.checker import TypeChecker
from mypy.errorcodes import ErrorCode
from mypy.plugin import MethodContext, Plugin

BASE_MODEL = "pydantic.main.BaseModel"
UNKNOWN_FIELD = ErrorCode("model-field", "Check that a copy of a model sets only its fields", "General")

COPY_METHODS = {"copy_with", "update", "_replace_fields"}
"""The methods of models that pass their `**fields` on to `model_copy`."""


class ModelCopyPlugin(Plugin):
    """Selects the method calls to check."""

    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], types.Type] | None:
        # If the receiver has the type `Self`, mypy passes "METHOD of CLASS" instead of a dotted name.
        method_name, is_unqualified, _ = fullname.partition(" of ")
        if not is_unqualified:
            class_name, _, method_name = fullname.rpartition(".")
            symbol = self.lookup_fully_qualified(class_name)
            # A call has only one hook, so those of mypy itself must remain in effect for other classes.
            if not (symbol and isinstance(symbol.node, nodes.TypeInfo) and symbol.node.has_base(BASE_MODEL)):
                return None
        return partial(_check_call, method_name)


def _check_call(method_name: str, call: MethodContext) -> types.Type:
    receiver = call.type
    if isinstance(receiver, types.TypeVarType):
        receiver = types.get_proper_type(receiver.upper_bound)
    if isinstance(receiver, types.Instance) and receiver.type.has_base(BASE_MODEL):
        if method_name == "model_copy":
            _check_keys(call, receiver.type, _find_update_keys(call))
        elif _is_copy_method(receiver.type.get_method(method_name)):
            _check_keys(call, receiver.type, filter(None, call.arg_names[-1]))
    return call.default_return_type


def _is_copy_method(method: object) -> bool:
    return (
        isinstance(method, nodes.FuncDef)
        and method.name in COPY_METHODS
        and nodes.ARG_STAR2 in method.arg_kinds
    )


def _check_keys(call: MethodContext, model: nodes.TypeInfo, keys: Iterable[str]) -> None:
    for key in keys:
        symbol = model.get(key)
        if symbol is None or not isinstance(symbol.node, nodes.Var) or symbol.node.is_classvar:
            call.api.fail(f'"{model.name}" has no field "{key}"', call.context, code=UNKNOWN_FIELD)


def _find_update_keys(call: MethodContext) -> Iterator[str]:
    function = cast(TypeChecker, call.api).scope.top_level_function()
    statements = [*_flatten(function.body)] if function else []
    for argument in call.args[call.callee_arg_names.index("update")]:
        yield from _find_keys(argument, statements)


def _find_keys(expression: nodes.Expression, statements: list[nodes.Statement]) -> Iterator[str]:
    """Yield the literal keys that a dictionary may have, given the statements that may have built it."""
    match expression:
        case nodes.DictExpr(items=items):
            for key, value in items:
                if key is None:  # The item is `**value`.
                    yield from _find_keys(value, statements)
                elif isinstance(key, nodes.StrExpr):
                    yield key.value
        case nodes.ConditionalExpr(if_expr=left, else_expr=right) | nodes.OpExpr(left=left, right=right):
            yield from _find_keys(left, statements)
            yield from _find_keys(right, statements)
        case nodes.NameExpr(name=variable):
            # Each statement sees only earlier ones, which ends the recursion for `a = {**a, …}`.
            for index, statement in enumerate(statements):
                yield from _find_added_keys(statement, variable, statements[:index])


def _find_added_keys(
    statement: nodes.Statement, variable: str, earlier: list[nodes.Statement]
) -> Iterator[str]:
    match statement:
        case (
            nodes.AssignmentStmt(lvalues=[nodes.NameExpr(name=name)], rvalue=value)
            | nodes.OperatorAssignmentStmt(lvalue=nodes.NameExpr(name=name), rvalue=value)
        ) if name == variable:
            yield from _find_keys(value, earlier)
        case nodes.AssignmentStmt(
            lvalues=[nodes.IndexExpr(base=nodes.NameExpr(name=name), index=nodes.StrExpr(value=key))]
        ) if name == variable:
            yield key
        case nodes.ExpressionStmt(
            expr=nodes.CallExpr(
                callee=nodes.MemberExpr(expr=nodes.NameExpr(name=name), name="update")
            ) as update
        ) if name == variable:
            for keyword, argument in zip(update.arg_names, update.args, strict=True):
                yield from [keyword] if keyword else _find_keys(argument, earlier)


def _flatten(node: object) -> Iterator[nodes.Statement]:
    """Yield a statement and all that it contains. mypy's own visitor is compiled, and cannot be extended."""
    if isinstance(node, list):
        for child in node:
            yield from _flatten(child)
    elif isinstance(node, nodes.Statement):
        yield node
        for attribute in ("body", "bodies", "handlers", "else_body", "finally_body"):
            yield from _flatten(getattr(node, attribute, None))


def plugin(_version: str) -> type[Plugin]:
    """Return the plugin class. This is the entry point for mypy."""
    return ModelCopyPlugin
