"""ABD: leaderless, multi-writer replicated registers.

Based on Attiya, Bar-Noy and Dolev, "Sharing Memory Robustly in
Message-Passing Systems", JACM 42(1), 1995, in the multi-writer form of
Lynch and Shvartsman, "Robust Emulation of Shared Memory Using Dynamic
Quorum-Acknowledged Broadcasts", FTCS 1997.

Each value has a version, made of a number and the writing node's ID. A
read queries a majority for the newest value and writes it back to a
majority before returning. A write queries a majority for the newest
version and stores its value at a majority under a higher one. Any two
majorities intersect, so a read observes every completed write and read.

Promise: the registers are linearizable despite message delay, loss,
duplication, partitions, and crashes that preserve storage. Operations
complete while a majority of the nodes is up and connected.

It breaks

- when nodes lose their storage, because a majority may then have
  forgotten a completed write,
- when a client request is executed twice, because the duplicate may
  overwrite a later write. Clients therefore do not retry,
- for compare-and-set, which requires consensus (see `raft`).
"""

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from analysis.simulation.clients import Client
from analysis.simulation.messages import Read, Write
from server.cluster.endpoints import endpoint
from server.cluster.node import Node


class Version(NamedTuple):
    """The version of a value. Newer versions compare greater.

    Args:
        number: Greater than every version number that the writer has
            seen.
        node: ID of the node that executed the write, used to break
            ties.
    """

    number: int = 0
    node: str = ""


class Versioned(NamedTuple):
    """A value with its version; by default the initial value."""

    version: Version = Version()
    value: Any = None

    def __str__(self) -> str:
        return f"{self.value} (v{self.version.number} {self.version.node})"


@dataclass(frozen=True, slots=True)
class Query:
    """Requests a node's copy of a register."""

    key: Hashable


@dataclass(frozen=True, slots=True)
class Store:
    """Asks a node to store a value, unless it has a newer one."""

    key: Hashable
    entry: Versioned


class Registers(Client):
    """A client of two registers."""

    async def operate(self) -> None:
        """Read or write one of the registers."""
        key = self.rng.choice("xy")
        if self.reads_next():
            await self.call("read", Read(key), key=key)
        else:
            value = self.world.next_value()
            await self.call("write", Write(value, key), argument=value, key=key)


class Abd(Node):
    """A node that stores a copy of each register and coordinates client
    reads and writes.
    """

    client: ClassVar[type[Client]] = Registers

    @property
    def majority(self) -> int:
        """The smallest quorum size at which any two quorums
        intersect.
        """
        return (len(self.others) + 1) // 2 + 1

    # Local copies

    @endpoint(Query)
    def query(self, message: Query, sender: str) -> Versioned:
        """Return this node's copy."""
        return self.copy(message.key)

    @endpoint(Store)
    def store(self, message: Store, sender: str) -> None:
        """Store the value if it is newer than the local copy."""
        if message.entry.version > self.copy(message.key).version:
            self.storage[f"register {message.key}"] = message.entry

    def copy(self, key: Hashable) -> Versioned:
        """Return this node's copy of a register."""
        entry: Versioned = self.storage.get(f"register {key}", Versioned())
        return entry

    # Client requests

    @endpoint(Read)
    async def read(self, message: Read, sender: str) -> Any:
        """Return the newest value after writing it back to a
        majority.
        """
        newest = await self.newest(message.key)
        await self.spread(message.key, newest)
        return newest.value

    @endpoint(Write)
    async def write(self, message: Write, sender: str) -> None:
        """Write a value to a majority, under a version that is greater
        than all completed ones.
        """
        newest = await self.newest(message.key)
        await self.spread(message.key, Versioned(self.next_version(newest.version), message.value))

    def next_version(self, newest: Version) -> Version:
        """Return a version above `newest`. It is unique, as this node
        stores it before it picks another.
        """
        return Version(newest.number + 1, self.id)

    # Quorum operations

    async def newest(self, key: Hashable) -> Versioned:
        """Query a majority and return the newest value.

        Raises:
            RefusedError: Too few nodes responded.
        """
        requests = [self.ask(other, Query(key)) for other in self.others]
        answers = await self.quorum(requests, self.majority - 1)
        entries: list[Versioned] = [self.copy(key), *answers]
        return max(entries, key=lambda entry: entry.version)

    async def spread(self, key: Hashable, entry: Versioned) -> None:
        """Store a value at a majority.

        Raises:
            RefusedError: Too few nodes responded. Some may have stored
                the value.
        """
        self.store(Store(key, entry), self.id)
        requests = [self.ask(other, Store(key, entry)) for other in self.others]
        await self.quorum(requests, self.majority - 1)
