"""Loads a ring file, which is a user's Python file with custom hash functions for the consistent hash ring.

The file defines `hash_key(r)`, `hash_point(i, j)` or both, and optionally `SLOTS`, `VIRTUAL_SERVERS` and
`PROBING`. Anything that it omits defaults to the `classic` preset.
"""

import operator
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from loadbalancer.routing import hashing
from loadbalancer.routing.placement import Probing, linear, quadratic
from loadbalancer.routing.routing_file import RoutingFile, format_safely

MOST_SLOTS = 2**28
"""Maximum value of `SLOTS` in a ring file. Each slot takes a few bytes of memory."""
FUNCTIONS = ("hash_key", "hash_point")

_PROBINGS: dict[str, Probing] = {"linear": linear, "quadratic": quadratic}

_DEFAULT_SIZES = {"SLOTS": 512, "VIRTUAL_SERVERS": 9}

_TEXTBOOK_NAMES = {
    "H": "hash_key",
    "Phi": "hash_point",
    "phi": "hash_point",
    "PHI": "hash_point",
    "Φ": "hash_point",
    "M": "SLOTS",
    "K": "VIRTUAL_SERVERS",
}
"""The symbols of the formulas, and the names that a ring file must use for them."""


@dataclass(frozen=True)
class OwnRing(RoutingFile):
    """The path and source code of a Python file that defines custom hash functions for `--ring`."""

    def check_source(self) -> None:
        if not any(name in self.source for name in (*FUNCTIONS, "PROBING")):
            raise self._make_missing_error()

    def list_ignored_settings(self, namespace: dict[str, Any]) -> tuple[str, ...]:
        """Describe each of the file's variables that looks like a setting but has no effect."""
        # The file may use a symbol for something else, so the advice is conditional.
        problems = [
            f"{symbol} is no setting of the ring; if it is meant to set {name}, give it that name"
            for symbol, name in _TEXTBOOK_NAMES.items()
            if symbol in namespace and name not in namespace and not _is_default(name, namespace[symbol])
        ]
        if str(namespace.get("PROBING", "linear")) not in _PROBINGS:
            problems.append('PROBING has an unknown value; set it to "linear" or "quadratic"')
        return tuple(f"{self.path}: {problem}" for problem in problems)

    def _make_missing_error(self) -> ValueError:
        return ValueError(f"{self.path} defines neither hash_key(r) nor hash_point(i, j)")

    def arithmetic(
        self, namespace: dict[str, Any] | None = None
    ) -> tuple[int, int, Callable[[str], int], Callable[[int, int], int]]:
        """Return the number of slots, the number of virtual servers per member, and the hash functions for
        keys and for virtual servers. `namespace` is the result of `run`, if the caller already has it.

        Raises:
            ValueError: The source is invalid. The two returned functions also raise this error if they fail.
        """
        namespace = namespace or self.run()
        if not namespace.keys() & {*FUNCTIONS, "PROBING"}:
            raise self._make_missing_error()

        slots, virtual_servers = (namespace.get(name, size) for name, size in _DEFAULT_SIZES.items())
        if not all(type(number) is int and number > 0 for number in (slots, virtual_servers)):
            raise ValueError(f"{self.path}: SLOTS and VIRTUAL_SERVERS must be positive integers")
        if slots > MOST_SLOTS:
            raise ValueError(f"{self.path}: SLOTS is {slots:,}, but must be at most {MOST_SLOTS:,}")

        def call(name: str, *numbers: int, has_key: bool = False) -> int:
            description = f"{name}({', '.join(map(str, numbers))})"
            try:
                value = namespace[name](*numbers)
            except BaseException as error:
                raise self.explain_exception(error, description, has_key=has_key) from None
            try:
                return operator.index(value)  # This also accepts NumPy integers.
            except TypeError:
                detail = f"{description} returned {format_safely(repr, value)}, which is not an integer"
                raise self.explain_function(
                    namespace[name], f"{name} must return an integer", detail, has_key=has_key
                ) from None

        def key(text: str) -> int:
            return call("hash_key", hashing.key_number(text), has_key=True)

        return (
            slots,
            virtual_servers,
            key if "hash_key" in namespace else hashing.classic_key,
            (lambda i, j: call("hash_point", i, j)) if "hash_point" in namespace else hashing.classic_point,
        )


def _is_default(setting: str, value: object) -> bool:
    return type(value) is int and value == _DEFAULT_SIZES.get(setting)


def get_probing(namespace: dict[str, Any]) -> Probing:
    """Return the probing that the variables of a ring file choose."""
    return _PROBINGS.get(str(namespace.get("PROBING")), linear)
