"""Fault injection: statuses that make a replica simulate a failure."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from server.cluster.endpoints import endpoint
from server.cluster.node import Node
from server.cluster.surroundings import Envelope, Kind
from server.replicated.progress import GetProgress

OFFLINE, CUT_OFF = "offline", "cut off"
STATUSES = ("active", "overloaded", OFFLINE, CUT_OFF)
"""The statuses that fault injection can give a replica.

An `overloaded` replica gets half its share of requests, an `offline` one leaves the rotation, and a
`cut off` one is partitioned from its peers.
"""


def is_last_serving(hostname: str, rows: Iterable[Mapping[str, str | None]]) -> bool:
    """Whether all other replicas are offline or unreachable. `rows` are those of `GET /replicas`."""
    return all(row["status"] in (OFFLINE, None) for row in rows if row["replica"] != hostname)


@dataclass(frozen=True, slots=True)
class SetStatus:
    """Request that sets a replica's status to one of `STATUSES`, or only queries it if `status` is None."""

    status: str | None = None


class FaultInjectionNode(Node):
    """A node whose status can be set to simulate failures."""

    status = STATUSES[0]

    @endpoint(SetStatus)
    def take_status(self, message: SetStatus, sender: str) -> str:
        """Set this replica's fault injection status if the message has one, and return the current status."""
        self.status = message.status or self.status
        return self.status

    def receive(self, envelope: Envelope) -> None:
        """Receive an envelope, unless this replica is simulating a network partition."""
        if self._allows_message(envelope.type):
            super().receive(envelope)

    def _post(self, to: str, kind: Kind, number: int, name: str, message: Any) -> None:
        if self._allows_message(name):
            super()._post(to, kind, number, name, message)

    def _allows_message(self, name: str) -> bool:
        return self.status != CUT_OFF or name in (SetStatus.__name__, GetProgress.__name__)
