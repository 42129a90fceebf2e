"""The messages of clients that several algorithms share, and the message of a leader to the gateway."""

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any

GATEWAY = "gateway"
"""Id of the gateway."""


@dataclass(frozen=True, slots=True)
class Read:
    """Read a register."""

    key: Hashable = None


@dataclass(frozen=True, slots=True)
class Write:
    """Write a register."""

    value: Any
    key: Hashable = None


@dataclass(frozen=True, slots=True)
class Add:
    """Add to a counter."""

    amount: int


@dataclass(frozen=True, slots=True)
class Leader:
    """A node tells the gateway that it leads: `self.send(GATEWAY, Leader())`. It repeats this to stay the
    leader.

    Args:
        lease: Seconds for which the gateway sends all clients to this node.
    """

    lease: float = 1.0
