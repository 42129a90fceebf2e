"""Loads a ring file, which is a user's Python file with custom hash functions for the consistent hash ring.

The file defines `hash_key(r)`, `hash_point(i, j)` or both, and optionally `SLOTS` and `VIRTUAL_SERVERS`.
Anything that it omits defaults to the `classic` preset. The settings store the file's source, so that all
proxy processes build the same ring even if the file changes.
"""

import operator
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from loadbalancer.routing import hashing

MOST_SLOTS = 2**28
"""Maximum value of `SLOTS` in a ring file. Each slot takes a few bytes of memory."""
FUNCTIONS = ("hash_key", "hash_point")


@dataclass(frozen=True)
class OwnRing:
    """The path and source code of a Python file that defines custom hash functions for `--ring`."""

    path: str
    source: str = field(repr=False)

    def arithmetic(self) -> tuple[int, int, Callable[[str], int], Callable[[int, int], int]]:
        """Execute the ring file. Return the number of slots, the number of virtual servers per member, and
        the hash functions for keys and for virtual servers.

        Raises:
            ValueError: The source is invalid. The two returned functions also raise this error if they fail.
        """
        namespace: dict[str, Any] = {"__name__": __name__, "__file__": self.path}
        try:
            exec(compile(self.source, self.path, "exec"), namespace)  # noqa: S102 - the user asks for it
        except (Exception, SystemExit) as error:
            raise ValueError(f"{self.path}: {type(error).__name__}: {error}") from None
        if not namespace.keys() & FUNCTIONS:
            raise ValueError(f"{self.path} defines neither hash_key(r) nor hash_point(i, j)")
        slots, virtual_servers = namespace.get("SLOTS", 512), namespace.get("VIRTUAL_SERVERS", 9)
        if not all(type(number) is int and number > 0 for number in (slots, virtual_servers)):
            raise ValueError(f"{self.path}: SLOTS and VIRTUAL_SERVERS must be positive integers")
        if slots > MOST_SLOTS:
            raise ValueError(f"{self.path}: SLOTS is {slots:,}, but must be at most {MOST_SLOTS:,}")

        def call(name: str, *numbers: int) -> int:
            description = f"{self.path}: {name}({', '.join(map(str, numbers))})"
            try:
                value = namespace[name](*numbers)
            except (Exception, SystemExit) as error:
                raise ValueError(f"{description}: {type(error).__name__}: {error}") from None
            try:
                return operator.index(value)  # This also accepts NumPy integers.
            except TypeError:
                raise ValueError(f"{description} returned {value!r}, which is not an integer") from None

        def key(text: str) -> int:
            return call("hash_key", hashing.key_number(text))

        return (
            slots,
            virtual_servers,
            key if "hash_key" in namespace else hashing.classic_key,
            (lambda i, j: call("hash_point", i, j)) if "hash_point" in namespace else hashing.classic_point,
        )
