"""Write all: a write completes when every node has acknowledged it, and
reads are local.

Promise: when no operation is in progress and no message was lost, all
nodes have the last written value.

It breaks

- with two clients. During a write, one client may read the new value,
  and a later read at another node may return the old one. Concurrent
  writes may also arrive in different orders, and the nodes then diverge
  permanently,
- when one node is down or unreachable. No write succeeds, although some
  nodes store its value.
"""

from dataclasses import dataclass
from typing import Any

from analysis.simulation import Register, endpoint


@dataclass(frozen=True, slots=True)
class Copy:
    """Asks a node to store a value."""

    value: Any


class WriteAll(Register):
    """A node with a copy of the register."""

    def read(self) -> Any:
        """Return the value of this node."""
        return self.storage.get("value")

    async def write(self, value: Any) -> None:
        """Store a value at all nodes."""
        await self.quorum([self.ask(node, Copy(value)) for node in self.nodes], len(self.nodes))

    @endpoint(Copy)
    def copy(self, message: Copy, sender: str) -> None:
        """Store a value that another node received from a client."""
        self.storage["value"] = message.value
