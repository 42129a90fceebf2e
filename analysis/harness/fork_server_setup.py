"""Imports the load balancer's modules once in the fork server, so that forked load balancers start faster."""

import gc
from collections.abc import Callable
from importlib import import_module
from typing import Any

from werkzeug.routing import Rule

for module in (
    "loadbalancer.app.main",
    "loadbalancer.cli.commands.root",
    "loadbalancer.cli.main",
    "encodings.idna",
):
    import_module(module)

_compile_url_builder = Rule._compile_builder


def _compile_url_builder_on_use(rule: Rule, append_unknown: bool = True) -> Callable[..., Any]:
    return lambda _rule, **values: _compile_url_builder(rule, append_unknown)(rule, **values)


# Werkzeug compiles two `url_for` builders per route, which slows startup. They are never called.
Rule._compile_builder = _compile_url_builder_on_use  # type: ignore[method-assign,assignment]

# Otherwise, garbage collection in a child would touch, and so copy, every page of the imported modules.
gc.freeze()
