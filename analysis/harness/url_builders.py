"""Saves most of the time that creating an admin application takes, which tests do thousands of times."""

from collections.abc import Callable
from functools import cache
from typing import Any

from werkzeug.routing import Rule


@cache
def defer_url_builders() -> None:
    """Make Werkzeug compile the two `url_for` builders of a route only when one is called."""
    compile_builder = Rule._compile_builder

    def compile_on_use(rule: Rule, append_unknown: bool = True) -> Callable[..., Any]:
        return lambda _rule, **values: compile_builder(rule, append_unknown)(rule, **values)

    Rule._compile_builder = compile_on_use  # type: ignore[method-assign,assignment]
