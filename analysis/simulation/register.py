"""Base classes for a first algorithm: a register that needs only `read` and `write`."""

from abc import abstractmethod
from typing import Any, ClassVar

from analysis.simulation.clients import Client
from analysis.simulation.messages import Read, Write
from server.cluster.endpoints import endpoint
from server.cluster.node import Node


class PeerNode(Node):
    """A node in a group of equal peers."""

    client: ClassVar[type[Client]] = Client


class ReadableNode(PeerNode):
    """A node that serves client reads."""

    @abstractmethod
    def read(self) -> Any:
        """Return the value to send to a client that reads from this node."""

    @endpoint(Read)
    def read_for_client(self, message: Read, sender: str) -> Any:
        return self.read()


class Register(ReadableNode):
    """A register node. Clients may read and write at any node.

        class Mine(Register):
            def read(self):
                return self.storage.get("value")

            def write(self, value):
                self.storage["value"] = value

    Both methods may be `async def` and wait for other nodes.
    """

    @abstractmethod
    def write(self, value: Any) -> Any:
        """Store a value. The write is complete when this method returns."""

    @endpoint(Write)
    def write_for_client(self, message: Write, sender: str) -> Any:
        return self.write(message.value)
