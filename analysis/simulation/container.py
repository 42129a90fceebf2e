"""A simulated container that hosts one replica of a replicated sample service.

The container runs the unmodified `server.replicated.node.ReplicatedNode`. As in a real fleet, a crash
discards the replica's memory, and it restarts with a new incarnation. `simulated_balancer` supplies the
member list.
"""

import random
from collections.abc import Callable, Coroutine, Mapping, MutableMapping
from dataclasses import dataclass, replace
from typing import Any, ClassVar

from analysis.simulation.faults import Storage
from analysis.simulation.hazards import MANY, Hazards
from analysis.simulation.simulated_balancer import Amend, BalancerNode, SimulatedMembershipManager
from server.cluster.endpoints import endpoint
from server.cluster.members import LEAVING, Member, Members
from server.cluster.node import Node, RefusedError
from server.cluster.surroundings import CallHandle, Envelope, Surroundings, TaskHandle
from server.lazy.errors import LogFullError, ReplicaBehindError
from server.lazy.messages import Value
from server.lazy.timestamps import part_name
from server.replicated.gossip import MembershipView, ReplicaStage
from server.replicated.node import ReplicatedNode, UnderReplicatedError

TOLERATED_FAULTS = 1
"""Number of replicas that may be lost at once."""


@dataclass(frozen=True, slots=True)
class Carried:
    """A replica-to-replica message, wrapped for transport between containers."""

    sender: str
    to: str
    message: Any


class ContainerEnvironment:
    """Provides the clock, timers and messaging (`Surroundings`) for the replica in a simulated container."""

    def __init__(self, container: "Container", id: str) -> None:
        self.id = id
        self.others: tuple[str, ...] = ()
        self.storage: MutableMapping[str, Any] = {}
        self._host = container.surroundings

    @property
    def rng(self) -> random.Random:
        return self._host.rng

    def now(self) -> float:
        return self._host.now()

    def call_later(self, seconds: float, callback: Callable[[], None]) -> CallHandle:
        return self._host.call_later(seconds, callback)

    def run(self, work: Coroutine[Any, Any, None], name: str) -> TaskHandle:
        return self._host.run(work, name)

    def send(self, envelope: Envelope) -> None:
        """Wrap an envelope and send it to the recipient's container."""
        carried = Carried(envelope.sender, envelope.to, envelope.message)
        to = envelope.to.partition("~")[0]
        self._host.send(Envelope(self._host.id, to, envelope.kind, envelope.number, envelope.type, carried))

    def report(self, error: Exception, where: str) -> None:
        self._host.report(error, where)


class Container(Node):
    """A simulator node that stands for a container and runs one `ReplicatedNode` inside it."""

    hazards: ClassVar[Hazards] = Hazards(draws=replace(MANY, crashes=3, storage=Storage.LOST, apart=400))
    arrange: ClassVar[type[SimulatedMembershipManager]] = SimulatedMembershipManager
    stand_ins: ClassVar[Mapping[str, type[Node]]] = {"lb": BalancerNode}
    shown_attributes = ("ready", "data", "timestamp")

    def __init__(self, surroundings: Surroundings) -> None:
        super().__init__(surroundings)
        self.incarnation = f"{self.rng.getrandbits(48):012x}"
        self.members: Members | None = None
        self._inside = ContainerEnvironment(self, part_name(self.id, self.incarnation))
        self.replica = self.make(self._inside)

    def make(self, inside: ContainerEnvironment) -> ReplicatedNode:
        return ReplicatedNode(inside, self.value(), faults=TOLERATED_FAULTS, membership=self.membership)

    def value(self) -> Value:
        """Create the data structure that the service replicates. Subclasses must override this method."""
        raise NotImplementedError

    def start(self) -> None:
        """Start the replica, which then waits for its first member list."""
        super().start()
        self.replica.start()

    def stop(self) -> None:
        """Stop the replica, discarding its in-memory state."""
        self.replica.stop()
        super().stop()

    def receive(self, envelope: Envelope) -> None:
        """Pass a message from another replica to the hosted replica.

        Dispatch any other message to an endpoint.
        """
        carried = envelope.message
        if not isinstance(carried, Carried):
            super().receive(envelope)
        elif self.members is not None:
            self.replica.receive(
                Envelope(
                    carried.sender, carried.to, envelope.kind, envelope.number, envelope.type, carried.message
                )
            )

    @property
    def data(self) -> Any:
        """The replicated value, as the web page draws it."""
        return self.state()

    @property
    def timestamp(self) -> dict[str, int]:
        """The vector timestamp of the replicated value."""
        return self.replica.replica.value_timestamp

    def state(self) -> Any:
        """Return a dump of the replicated value."""
        return self.replica.replica.value.dump()

    # Membership, mirroring `server.replicated.service`

    @endpoint(Members)
    def hear_balancer(self, message: Members, sender: str) -> None:
        """Apply a member list from `BalancerNode` if it includes this replica.

        If the list lacks this replica's current incarnation and state, send `BalancerNode` a correction.
        """
        if message.mine(self.incarnation, ""):
            self.take_members(message)
        me = Member(self.id, self.incarnation, None, "up" if self.ready else "starting")
        if me not in message.members:
            self.send(sender, Amend(message.version, me))

    def take_members(self, members: Members) -> None:
        """Apply a member list if it is newer than the current one."""
        if self.members is not None and members.version <= self.members.version:
            return
        self.members = members
        self._inside.others = tuple(
            sorted(member.id for member in members.present if member.id != self._inside.id)
        )
        self.replica.members_changed()

    def membership(self) -> MembershipView:
        """Return the replica's view of the membership."""
        if self.members is None:
            return MembershipView()
        present = self.members.present
        return MembershipView(
            self.members.version,
            frozenset(member.id for member in present if member.state == LEAVING),
            frozenset(member.id for member in present if member.state == "up"),
            any(member.id == self._inside.id for member in present),
            len({member.hostname for member in self.members.members if member.state != LEAVING}),
        )

    # Client requests, mirroring the HTTP applications of the services

    @property
    def ready(self) -> bool:
        """Whether the replica is ready to serve clients."""
        return self.members is not None and self.replica.stage is ReplicaStage.READY

    def check_ready(self) -> None:
        """Raise `RefusedError` if the replica is not ready."""
        if not self.ready:
            raise RefusedError("this replica is not ready")

    async def update(self, key: str, label: Mapping[str, int], decide: Callable[[], Any]) -> Any:
        """Apply an update and wait until `TOLERATED_FAULTS` + 1 replicas have stored it. Return the update.

        Args:
            key: Idempotency key.
            label: The client's vector timestamp.
            decide: Creates the update.

        Raises:
            RefusedError: The replica is not ready, or the update was not replicated in time.
        """
        self.check_ready()
        try:
            return (await self.replica.update(key, label, decide)).update
        except (ReplicaBehindError, LogFullError, UnderReplicatedError) as error:
            raise RefusedError(str(error) or "too few replicas have the update") from None

    async def catch_up(self, label: Mapping[str, int]) -> None:
        """Wait until the replica has applied every update that a client has seen, as listed in `label`.

        Raises:
            RefusedError: The replica is not ready, or the updates did not arrive in time.
        """
        self.check_ready()
        try:
            await self.replica.catch_up(label)
        except ReplicaBehindError as error:
            raise RefusedError(str(error)) from None

    def next_label(self, label: Mapping[str, int]) -> dict[str, int]:
        """Return the vector timestamp for the next request of a client that has seen the current state."""
        return self.replica.replica.label(label)
