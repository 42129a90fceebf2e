"""Completes an object that implements only a part of an interface."""

import inspect


def add_defaults(instance: object, interface: type) -> None:
    """Give `instance` the default of each public member of `interface` that it lacks."""
    for name in dir(interface):
        if name.startswith("_") or hasattr(instance, name):
            continue

        default = getattr(interface, name)
        needs_binding = inspect.isfunction(default) or isinstance(default, property)
        setattr(instance, name, default.__get__(instance) if needs_binding else default)
