"""Majority: a write reads the newest version from a majority and stores
the next version at a majority.

A read returns the newest value in a majority. Any two sets of n // 2 +
1 nodes intersect, including for even n and for one or two nodes, so a
read observes every completed write.

Promise: with a single client, reads return the last written value while
a majority of the nodes is up and connected.

It breaks

- with two clients. Concurrent writes may choose the same version, and
  nodes then disagree permanently about its value. Also, a read during a
  write may return the new value, while a later read from another
  majority returns the old one. `abd` fixes both by adding the writer's
  ID to versions and by writing back on reads,
- when nodes lose their storage.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

from analysis.simulation import Register, endpoint


class Versioned(NamedTuple):
    """A value and its version."""

    version: int = 0
    value: Any = None

    def __str__(self) -> str:
        return f"{self.value} (v{self.version})"


@dataclass(frozen=True, slots=True)
class Query:
    """Asks a node for its value."""


@dataclass(frozen=True, slots=True)
class Store:
    """Asks a node to store a value, unless it has a newer one."""

    entry: Versioned


class Majority(Register):
    """A node with a copy of the register."""

    @property
    def mine(self) -> Versioned:
        """This node's copy of the register."""
        entry: Versioned = self.storage.get("register", Versioned())
        return entry

    @endpoint(Query)
    def query(self, message: Query, sender: str) -> Versioned:
        """Return this node's copy."""
        return self.mine

    @endpoint(Store)
    def store(self, message: Store, sender: str) -> None:
        """Store the value if it is newer than the local copy."""
        if message.entry.version > self.mine.version:
            self.storage["register"] = message.entry

    async def read(self) -> Any:
        """Query a majority of the nodes, and return the newest
        value.
        """
        return (await self.newest()).value

    async def write(self, value: Any) -> None:
        """Store a value at a majority, under the next version."""
        newest = await self.newest()
        await self.of_majority(Store(Versioned(newest.version + 1, value)))

    async def newest(self) -> Versioned:
        """Query a majority of the nodes, and return the copy with the
        highest version.
        """
        copies: list[Versioned] = await self.of_majority(Query())
        return max(copies, key=lambda copy: copy.version)

    async def of_majority(self, message: Any) -> list[Any]:
        """Send a request to all nodes, including this one, and return
        the responses of a majority.

        Raises:
            RefusedError: Too few nodes responded.
        """
        return await self.quorum([self.ask(node, message) for node in self.nodes], self.majority)
