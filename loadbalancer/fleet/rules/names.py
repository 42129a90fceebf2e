"""Chooses hostnames and ring numbers for new replicas."""

import random
from collections.abc import Callable, Collection
from itertools import count


class HostnameGenerator:
    """Generates unique hostnames of the form `Server-XXX-YYY`.

    XXX is three random digits, and YYY is the current time in milliseconds modulo 1000.

    Args:
        clock_ms: Returns the current time in milliseconds.
        prefix: The text before the digits.
    """

    def __init__(self, rng: random.Random, clock_ms: Callable[[], int], prefix: str = "Server") -> None:
        self._prefix = prefix
        self._rng = rng
        self._clock_ms = clock_ms
        self._generated: set[str] = set()

    def generate(self, taken: Collection[str]) -> str:
        """Return a hostname that is not in use and has not been generated before.

        Args:
            taken: Names in use, in lower case because hostnames are case-insensitive.

        Raises:
            RuntimeError: All one million names have been used.
        """
        start_ms = self._clock_ms()
        for attempt in range(1_000_000):
            # Move on to the next millisecond after every 1,000 collisions.
            millisecond = (start_ms + attempt // 1000) % 1000
            digits = self._rng.randrange(1000)
            name = f"{self._prefix}-{digits:03}-{millisecond:03}"

            if name not in self._generated and name.lower() not in taken:
                self._generated.add(name)
                return name

        raise RuntimeError(f"every name of the form {self._prefix}-XXX-YYY has been used")


def lowest_free_number(taken: Collection[int]) -> int:
    """Return the lowest free ring number, starting at 1. Numbers of removed replicas are reused."""
    return next(number for number in count(1) if number not in taken)
