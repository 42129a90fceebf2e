"""Primary-backup replication: one node serves clients and copies each
write to the others before responding.

Based on Alsberg and Day, "A Principle for Resilient Sharing of
Distributed Resources", ICSE 1976, with heartbeats in place of a perfect
failure detector. Each primary starts a view with a higher number. When
the primary's heartbeats stop, the backup with the lowest ID merges the
state of all backups and starts the next view. A restarted node fetches
the primary's state before it becomes a backup again.

Promise: the register is linearizable as long as all messages arrive
within SILENCE and each crash is detected before the next one occurs.
Under these conditions, even loss of storage is tolerated.

It breaks

- in a partition (split brain): each side declares the other dead and
  serves clients with its own primary,
- when the primary is paused, or its heartbeats are lost, for longer
  than SILENCE. It then briefly acts as primary alongside its successor,
- when the last node with the latest state crashes and a stale node
  takes over.

Majority quorums prevent the first two cases; see `raft`.
"""

from collections.abc import Hashable
from dataclasses import dataclass
from enum import Enum
from typing import Any, ClassVar, NamedTuple

from analysis.simulation.clients import Client
from analysis.simulation.faults import Draws, Storage
from analysis.simulation.hazards import Hazards
from analysis.simulation.messages import GATEWAY, Leader, Read, Write
from server.cluster.endpoints import endpoint, timer
from server.cluster.node import Node, OverridableProperty, RefusedError
from server.cluster.surroundings import Surroundings

BEAT = 0.2
"""Seconds between two heartbeats."""
SILENCE = 1.0
"""Seconds without a heartbeat after which a node counts as dead."""


class Role(Enum):
    """The roles of a node."""

    JOINING = "joining"
    """The node has not yet received a primary's state."""
    BACKUP = "backup"
    TAKING_OVER = "taking over"
    PRIMARY = "primary"


class Entry(NamedTuple):
    """A register's value, with the primary's view number and the
    sequence number of the write.
    """

    view: int = 0
    number: int = 0
    value: Any = None


@dataclass(frozen=True, slots=True)
class Beat:
    """A heartbeat.

    Args:
        view: The latest view that the sender knows.
        role: The sender's role.
        backups: The up-to-date backups, if the sender is the primary.
    """

    view: int
    role: Role
    backups: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Fetch:
    """Requests all registers. If `joins` is set, the sender also asks
    to become a backup.
    """

    joins: bool


@dataclass(frozen=True, slots=True)
class State:
    """State transfer of all registers. A node that receives it from a
    primary becomes a backup.
    """

    view: int
    entries: dict[Hashable, Entry]


@dataclass(frozen=True, slots=True)
class Copy:
    """A write that the primary replicates to a backup."""

    view: int
    key: Hashable
    entry: Entry


NOT_PRIMARY = "this node is not the primary"


class RegisterClient(Client):
    """A client of one register."""

    def harmless(self, refusal: str) -> bool:
        """Treat a rejection by a non-primary node as having had no
        effect.
        """
        return refusal == NOT_PRIMARY or super().harmless(refusal)


class PrimaryBackup(Node):
    """A node that acts as the primary or as a backup."""

    client: ClassVar[type[Client]] = RegisterClient
    hazards: ClassVar[Hazards] = Hazards(
        loss=False,
        duplicate=False,
        reorder=False,
        draws=Draws(crashes=3, storage=Storage.LOST, apart=400),
    )
    ask_timeout = SILENCE / 2
    shown_attributes = ("role", "backups")

    def __init__(self, surroundings: Surroundings) -> None:
        super().__init__(surroundings)
        self.role = Role.JOINING
        self.started = self.now()
        self.heard: dict[str, tuple[float, Role]] = {}
        """The time and role of each peer's last heartbeat."""
        self.backups: set[str] = set()
        """The backups that are up to date with this node, while it is
        the primary.
        """
        self.number = 0
        """Sequence number of the last write since this node became the
        primary.
        """

    # Persistent state

    @property
    def view(self) -> int:
        """The latest view that this node has heard of."""
        view: int = self.storage.get("view", 0)
        return view

    def entries(self) -> dict[Hashable, Entry]:
        """All registers."""
        entries: dict[Hashable, Entry] = self.storage.get("entries", {})
        return entries

    def keep(self, entries: dict[Hashable, Entry]) -> None:
        """Merge entries into storage, keeping the later write of each
        register.
        """
        mine = self.entries()
        newer = {key: entry for key, entry in entries.items() if entry[:2] > mine.get(key, Entry())[:2]}
        if newer:
            self.storage["entries"] = {**mine, **newer}

    # Failure detection and failover

    def alive(self, *roles: Role) -> list[str]:
        """Return the peers in the given roles that sent a heartbeat
        within `SILENCE`.
        """
        earliest = self.now() - SILENCE
        return [
            other
            for other in self.others
            if other in self.heard and self.heard[other][0] > earliest and self.heard[other][1] in roles
        ]

    @OverridableProperty
    def deadline(self) -> float | None:
        """The time at which this backup gives up on the primary. The
        web page counts down to it.
        """
        beats = [time for time, role in self.heard.values() if role in (Role.PRIMARY, Role.TAKING_OVER)]
        return max(beats) + SILENCE if beats and self.role is Role.BACKUP else None

    @timer(BEAT)
    def beat(self) -> None:
        """Send a heartbeat, and consider taking over if no primary is
        alive.
        """
        self.send(self.others, Beat(self.view, self.role, frozenset(self.backups)))
        if self.role is Role.PRIMARY:
            self.backups &= {*self.alive(Role.BACKUP, Role.JOINING)}
            self.announce()
        elif not self.alive(Role.PRIMARY, Role.TAKING_OVER):
            self.succeed()

    def succeed(self) -> None:
        """Take over as the live backup with the lowest ID. If no backup
        appears, the lowest node does.
        """
        backups = self.alive(Role.BACKUP)
        if self.role is Role.JOINING and self.now() - self.started > 2 * SILENCE and not backups:
            rivals = self.alive(Role.JOINING)
        elif self.role is Role.BACKUP:
            rivals = backups
        else:
            return
        if all(self.id < rival for rival in rivals):
            self.role = Role.TAKING_OVER
            self.run(self.take_over(rivals), "take_over")

    async def take_over(self, others: list[str]) -> None:
        """Merge the state of the other nodes and start the next
        view.
        """
        for state in await self.wait_all([self.ask(other, Fetch(joins=False)) for other in others]):
            if state is not None:
                self.keep(state.entries)
                self.storage["view"] = max(self.view, state.view)
        self.storage["view"] = self.view + 1
        state = State(self.view, self.entries())
        answers = await self.wait_all([self.ask(other, state) for other in others])
        if self.role is Role.TAKING_OVER:
            self.backups = {other for other, answer in zip(others, answers, strict=True) if answer}
            self.role, self.number = Role.PRIMARY, 0
            self.announce()

    def announce(self) -> None:
        """Announce this node to the gateway as the leader."""
        self.send(GATEWAY, Leader(lease=SILENCE))

    @endpoint(Beat)
    def hear(self, message: Beat, sender: str) -> None:
        """Record a heartbeat, and join the primary if it does not list
        this node as a backup.
        """
        self.heard[sender] = self.now(), message.role
        if message.view > self.view:
            self.storage["view"] = message.view
            self.role = Role.JOINING
        if message.role is Role.PRIMARY and message.view == self.view and self.id not in message.backups:
            self.role = Role.JOINING
            self.run(self.join(sender), "join")

    async def join(self, primary: str) -> None:
        """Become a backup with the state of the primary."""
        state = (await self.wait_all([self.ask(primary, Fetch(joins=True))]))[0]
        if state is not None:
            self.become_backup(state, primary)

    @endpoint(State)
    def become_backup(self, message: State, sender: str) -> bool:
        """Install a primary's state and return whether this node is now
        its backup.
        """
        if message.view < self.view:
            return False
        if message.view == self.view and self.role is Role.BACKUP:
            # An earlier response already installed the state, and
            # writes may have followed.
            return True
        self.heard[sender] = self.now(), Role.PRIMARY
        self.storage["view"] = message.view
        self.storage["entries"] = message.entries
        self.role = Role.BACKUP
        return True

    @endpoint(Fetch)
    def fetch(self, message: Fetch, sender: str) -> State:
        """Return all registers, and register a joining sender as a
        backup.
        """
        if message.joins:
            if self.role is not Role.PRIMARY:
                raise RefusedError(NOT_PRIMARY)
            self.backups.add(sender)
        return State(self.view, self.entries())

    # Client requests

    @endpoint(Read)
    def read(self, message: Read, sender: str) -> Any:
        """Return the primary's value. Every backup has that value
        too.
        """
        if self.role is not Role.PRIMARY:
            raise RefusedError(NOT_PRIMARY)
        return self.entries().get(message.key, Entry()).value

    @endpoint(Write)
    async def write(self, message: Write, sender: str) -> None:
        """Replicate a write to all backups, and only then make it
        visible to reads.
        """
        if self.role is not Role.PRIMARY:
            raise RefusedError(NOT_PRIMARY)
        view = self.view
        self.number += 1
        entry = Entry(view, self.number, message.value)
        have: set[str] = set()
        while missing := sorted(self.backups - have):
            copy = Copy(view, message.key, entry)
            answers = await self.wait_all([self.ask(other, copy) for other in missing])
            have |= {other for other, answer in zip(missing, answers, strict=True) if answer}
            if self.role is not Role.PRIMARY or self.view != view:
                raise RefusedError("this node is not the primary any more")
        self.keep({message.key: entry})

    @endpoint(Copy)
    def copy(self, message: Copy, sender: str) -> bool:
        """Store a replicated write. Return False unless this node is a
        backup in the write's view.
        """
        if message.view != self.view or self.role is not Role.BACKUP:
            return False
        self.keep({message.key: message.entry})
        return True
