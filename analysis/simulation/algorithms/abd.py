"""ABD: registers that several nodes keep, with several writers and without a leader.

After Attiya, Bar-Noy and Dolev, "Sharing Memory Robustly in Message-Passing Systems", JACM 42(1), 1995, in
the form for several writers of Lynch and Shvartsman, "Robust Emulation of Shared Memory Using Dynamic
Quorum-Acknowledged Broadcasts", FTCS 1997.

Each value has a version: a number, and the id of the node that gave it. A read asks a majority for the newest
value, then stores it at a majority before it returns. A write asks a majority for the newest version, then
stores its value under a greater one at a majority. Two majorities have a node in common, so a read meets each
completed write and each completed read.

Promise: the registers are linearizable, whatever the network delays, loses, repeats or separates, and
whichever nodes crash with their storage kept. Operations return while a majority of the nodes is up and
connected.

It breaks

- when nodes lose their storage: a majority may then have forgotten a completed write,
- when one request of a client is executed twice: the register has two writes then, and the second one may
  come after a later write. So clients do not repeat their requests here,
- for compare-and-set: nodes cannot agree on it without consensus (see `raft`).
"""

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from analysis.simulation.clients import Client
from analysis.simulation.messages import Read, Write
from server.cluster.endpoints import endpoint
from server.cluster.node import Node


class Version(NamedTuple):
    """The version of a value. The greater version is the newer one.

    Args:
        number: A number greater than the one of each version that the writer has seen.
        node: Id of the node that executed the write. It orders versions of the same number.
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
    """Asks a node for its value of a register."""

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
    """A node that keeps a copy of each register. Each node executes reads and writes of clients."""

    client: ClassVar[type[Client]] = Registers

    @property
    def majority(self) -> int:
        """Number of nodes of which any two groups have a node in common."""
        return (len(self.others) + 1) // 2 + 1

    # -- copies --------------------------------------------------------------------------------------------

    @endpoint(Query)
    def query(self, message: Query, sender: str) -> Versioned:
        """Answer with the copy of this node."""
        return self.copy(message.key)

    @endpoint(Store)
    def store(self, message: Store, sender: str) -> None:
        """Store a newer value."""
        if message.entry.version > self.copy(message.key).version:
            self.storage[f"register {message.key}"] = message.entry

    def copy(self, key: Hashable) -> Versioned:
        """The value that this node has of a register."""
        entry: Versioned = self.storage.get(f"register {key}", Versioned())
        return entry

    # -- clients -------------------------------------------------------------------------------------------

    @endpoint(Read)
    async def read(self, message: Read, sender: str) -> Any:
        """Return the newest value, after a majority has it."""
        newest = await self.newest(message.key)
        await self.spread(message.key, newest)
        return newest.value

    @endpoint(Write)
    async def write(self, message: Write, sender: str) -> None:
        """Write a value to a majority, under a version that is greater than all completed ones."""
        newest = await self.newest(message.key)
        await self.spread(message.key, Versioned(self.next_version(newest.version), message.value))

    def next_version(self, newest: Version) -> Version:
        """Return a greater version. It is new, because the node stores its value before the next choice."""
        return Version(newest.number + 1, self.id)

    # -- majorities ----------------------------------------------------------------------------------------

    async def newest(self, key: Hashable) -> Versioned:
        """Return the newest value that a majority has.

        Raises:
            RefusedError: Too few nodes answer.
        """
        requests = [self.ask(other, Query(key)) for other in self.others]
        answers = await self.quorum(requests, self.majority - 1)
        entries: list[Versioned] = [self.copy(key), *answers]
        return max(entries, key=lambda entry: entry.version)

    async def spread(self, key: Hashable, entry: Versioned) -> None:
        """Store a value at a majority.

        Raises:
            RefusedError: Too few nodes answer. Some of them may have the value.
        """
        self.store(Store(key, entry), self.id)
        requests = [self.ask(other, Store(key, entry)) for other in self.others]
        await self.quorum(requests, self.majority - 1)
