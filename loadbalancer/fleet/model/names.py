"""Chooses hostnames and ring numbers for new replicas, and formats commands and keys for messages."""

import random
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import count

MOVED_TAG = "image-id"
"""A pseudo field name in the list of differences between a version and the configuration. It means that the
version's image tag now points to another image.
"""

_KEY_LABELS = {"answer-header": "response-header", "container-template": "image or Compose settings"}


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
            name = f"{self._prefix}-{self._rng.randrange(1000):03}-{millisecond:03}"
            if name not in self._generated and name.lower() not in taken:
                self._generated.add(name)
                return name
        raise RuntimeError(f"every name of the form {self._prefix}-XXX-YYY has been used")


def lowest_free_number(taken: Collection[int]) -> int:
    """Return the lowest free ring number, starting at 1. Numbers of removed replicas are reused."""
    return next(number for number in count(1) if number not in taken)


def cli_hint(arguments: str, service: str) -> str:
    """Return a `loadbalancer` command line to show in a message.

    Args:
        arguments: The subcommand and its arguments.
        service: The service name, or an empty string for the unnamed service.
    """
    return f"loadbalancer {arguments} --service {service}" if service else f"loadbalancer {arguments}"


def format_keys(keys: Iterable[str]) -> str:
    """List keys by the names that users know. The admin API keeps its own, because clients depend on them."""
    return ", ".join(_KEY_LABELS.get(key, key) for key in keys)


def explain_held_controls(controls: Sequence[str]) -> tuple[str, str]:
    """Return why the access controls with these keys still apply, and how to release them."""
    return (
        f"the running version keeps {', '.join(controls)}, which it last served with and the configuration "
        "has dropped",
        "to release that, deploy other code, or apply the configuration once with it and once without",
    )
