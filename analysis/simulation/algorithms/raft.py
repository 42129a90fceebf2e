"""Raft: leader-based consensus on a command log that drives a
replicated map.

Based on Ongaro and Ousterhout, "In Search of an Understandable
Consensus Algorithm", USENIX ATC 2014: elections (section 5.2), log
replication (5.3), safety (5.4) and client interaction (8). Membership
changes and snapshots are not implemented, so the log grows for the
whole simulation.

Each command carries a client ID and a sequence number. Nodes remember
each client's last command and result, so a retried command is executed
once. Reads go through the log like any other command.

Promise: the map is linearizable and each command is executed once,
despite message delay, loss, duplication, partitions, and crashes that
preserve storage. Commands complete while a majority of the nodes is up
and connected and message delays stay below the election timeout.

It breaks

- when nodes lose their storage: a node may vote twice in a term, and a
  majority may forget a committed command,
- when a client does not number its commands, or starts one before the
  previous one has finished.
"""

import asyncio
from dataclasses import dataclass
from enum import Enum
from typing import Any, ClassVar

from analysis.simulation.clients import Client
from analysis.simulation.messages import GATEWAY, Leader
from analysis.simulation.replicated_map import Command, Map, MapClient
from server.cluster.endpoints import endpoint, timer
from server.cluster.node import Node, RefusedError
from server.cluster.surroundings import Surroundings

ELECTION = (0.6, 1.2)
"""Minimum and maximum election timeout in seconds."""
HEARTBEAT = 0.2
"""Seconds between leader heartbeats."""
MOST_ENTRIES = 50
"""Maximum number of entries in one message."""


class Role(Enum):
    """The roles of a node."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class Entry:
    """A log entry.

    Args:
        term: Term of the leader that received the command.
        command: The command, or None for the no-op entry with which a
            leader starts its term.
    """

    term: int
    command: Command | None = None


@dataclass(frozen=True, slots=True)
class RequestVote:
    """A candidate's vote request. The last index and term show how up
    to date its log is.
    """

    term: int
    last_index: int
    last_term: int


@dataclass(frozen=True, slots=True)
class Vote:
    """Response to `RequestVote`."""

    term: int
    granted: bool


@dataclass(frozen=True, slots=True)
class Append:
    """The AppendEntries request. Without entries, it serves as a
    heartbeat.

    Args:
        term: The leader's term.
        after: Index of the entry that precedes `entries`.
        after_term: Term of that entry.
        committed: The leader's commit index.
    """

    term: int
    after: int
    after_term: int
    entries: tuple[Entry, ...]
    committed: int


@dataclass(frozen=True, slots=True)
class Appended:
    """Response to `Append`.

    Args:
        term: The follower's term.
        matches: Whether the follower had the entry at `after` and
            therefore accepted the entries.
        index: On a match, the index of the last accepted entry;
            otherwise the index after which to retry.
    """

    term: int
    matches: bool
    index: int


class Raft(Node):
    """A Raft server.

    The term, the vote and the log are persistent. All other state is
    lost in a crash.
    """

    client: ClassVar[type[Client]] = MapClient
    shown_attributes = ("role", "committed")
    """The attributes that the web page draws beside the storage.
    Without this line, it draws all.
    """

    def __init__(self, surroundings: Surroundings) -> None:
        super().__init__(surroundings)
        self.role = Role.FOLLOWER
        self.leader: str | None = None
        self.committed = 0
        """Index of the last entry that is known to be committed."""
        self.executed = 0
        self.map = Map()
        self.votes: set[str] = set()
        self.next: dict[str, int] = {}
        """For each other node, the index of the next entry to send
        (while leader).
        """
        self.match: dict[str, int] = {}
        """For each other node, the highest index known to be replicated
        there (while leader).
        """
        self.open: dict[int, asyncio.Future[Any]] = {}
        """Commands that wait to be committed, by index (while
        leader).
        """
        self.deadline = 0.0
        """The time at which the election timeout expires. The web page
        counts down to it.
        """
        self.wait_for_leader()

    @property
    def majority(self) -> int:
        """The smallest quorum size at which any two quorums
        intersect.
        """
        return (len(self.others) + 1) // 2 + 1

    # Persistent state

    @property
    def term(self) -> int:
        """The term of this node."""
        term: int = self.storage.get("term", 0)
        return term

    @property
    def voted_for(self) -> str | None:
        """The candidate that this node voted for in the current
        term.
        """
        voted: str | None = self.storage.get("voted for")
        return voted

    @property
    def log(self) -> tuple[Entry, ...]:
        """The log. Raft indexes start at 1, so entry i is at position i
        - 1.
        """
        log: tuple[Entry, ...] = self.storage.get("log", ())
        return log

    def term_at(self, index: int) -> int:
        """Return the term of the entry at an index, or 0 for index
        0.
        """
        return self.log[index - 1].term if index else 0

    # Terms and elections

    def wait_for_leader(self) -> None:
        """Reset the election timeout, which is randomized to avoid
        split votes.
        """
        self.deadline = self.now() + self.rng.uniform(*ELECTION)

    def see(self, term: int) -> None:
        """Step down to follower if another node has a higher term."""
        if term > self.term:
            self.storage["term"] = term
            self.storage["voted for"] = None
            self.follow()

    def follow(self) -> None:
        """Become a follower. Pending commands fail with an unknown
        outcome.
        """
        self.role, self.leader = Role.FOLLOWER, None
        for future in self.open.values():
            if not future.done():
                future.set_exception(RefusedError(f"{self.id} does not lead any more"))
        self.open.clear()

    @timer(0.1)
    def watch(self) -> None:
        """Start an election when the election timeout expires."""
        if self.role is not Role.LEADER and self.now() >= self.deadline:
            self.stand()

    def stand(self) -> None:
        """Start a new term as a candidate and request votes."""
        self.role, self.leader = Role.CANDIDATE, None
        self.storage["term"] = self.term + 1
        self.storage["voted for"] = self.id
        self.votes = {self.id}
        self.wait_for_leader()
        last = len(self.log)
        self.send(self.others, RequestVote(self.term, last, self.term_at(last)))
        self.count_votes()

    @endpoint(RequestVote)
    def request_vote(self, message: RequestVote, sender: str) -> None:
        """Grant at most one vote per term, and only to a candidate
        whose log is up to date.
        """
        self.see(message.term)
        granted = message.term == self.term and self.may_vote(sender) and self.is_current(message)
        if granted:
            self.storage["voted for"] = sender
            self.wait_for_leader()
        self.send(sender, Vote(self.term, granted))

    def may_vote(self, candidate: str) -> bool:
        """Whether this node has not voted for another candidate in this
        term.
        """
        return self.voted_for in (None, candidate)

    def is_current(self, message: RequestVote) -> bool:
        """Whether a candidate's log is at least as up to date as this
        node's (section 5.4.1).
        """
        last = len(self.log)
        return (message.last_term, message.last_index) >= (self.term_at(last), last)

    @endpoint(Vote)
    def take_vote(self, message: Vote, sender: str) -> None:
        """Count a vote for the current term."""
        self.see(message.term)
        if self.role is Role.CANDIDATE and message.granted and message.term == self.term:
            self.votes.add(sender)
            self.count_votes()

    def count_votes(self) -> None:
        """Become the leader if a majority has voted for this node."""
        if len(self.votes) < self.majority:
            return
        self.role, self.leader = Role.LEADER, self.id
        self.next = dict.fromkeys(self.others, len(self.log) + 1)
        self.match = dict.fromkeys(self.others, 0)
        # A no-op in this term commits the entries of earlier terms
        # (section 8).
        self.add(None)
        self.announce()

    def announce(self) -> None:
        """Announce this node to the gateway as the leader."""
        self.send(GATEWAY, Leader())

    # Log replication

    def add(self, command: Command | None) -> None:
        """Add an entry to the leader's log, and send it to the
        others.
        """
        self.storage["log"] = (*self.log, Entry(self.term, command))
        for other in self.others:
            self.replicate(other)
        self.commit()

    @timer(HEARTBEAT)
    def beat(self) -> None:
        """Send heartbeats, which also retransmit lost entries."""
        if self.role is Role.LEADER:
            for other in self.others:
                self.replicate(other)
            self.announce()

    def replicate(self, other: str) -> None:
        """Send a node the entries that it lacks."""
        after = self.next[other] - 1
        entries = self.log[after : after + MOST_ENTRIES]
        self.send(other, Append(self.term, after, self.term_at(after), entries, self.committed))

    @endpoint(Append)
    def append(self, message: Append, sender: str) -> None:
        """Accept the leader's entries if the preceding entry matches
        the local log.
        """
        self.see(message.term)
        if message.term < self.term:
            self.send(sender, Appended(self.term, False, 0))
            return
        self.role, self.leader = Role.FOLLOWER, sender
        self.wait_for_leader()
        if message.after > len(self.log) or self.term_at(message.after) != message.after_term:
            self.send(sender, Appended(self.term, False, min(message.after - 1, len(self.log))))
            return
        self.take(message.after, message.entries)
        last = message.after + len(message.entries)
        self.committed = max(self.committed, min(message.committed, last))
        self.execute()
        self.send(sender, Appended(self.term, True, last))

    def take(self, after: int, entries: tuple[Entry, ...]) -> None:
        """Write entries to the log, truncating it at the first
        conflicting entry.
        """
        log = self.log
        for place, entry in enumerate(entries, after):
            if place >= len(log) or log[place].term != entry.term:
                self.storage["log"] = log[:place] + entries[place - after :]
                return

    @endpoint(Appended)
    def appended(self, message: Appended, sender: str) -> None:
        """Update a follower's replication progress."""
        self.see(message.term)
        if self.role is not Role.LEADER or message.term != self.term:
            return
        if message.matches:
            self.match[sender] = max(self.match[sender], message.index)
            self.next[sender] = max(self.next[sender], self.match[sender] + 1)
            self.commit()
        else:
            self.next[sender] = max(self.match[sender], min(message.index, self.next[sender] - 2)) + 1
        if self.next[sender] <= len(self.log) and not message.matches:
            self.replicate(sender)

    def commit(self) -> None:
        """Advance the commit index. Entries of earlier terms commit
        only through one of this term (5.4.2).
        """
        ends = sorted([len(self.log), *self.match.values()], reverse=True)
        index = ends[self.majority - 1]
        if index > self.committed and self.may_commit(index):
            self.committed = index
            self.execute()

    def may_commit(self, index: int) -> bool:
        """Whether the leader may commit an entry once a majority stores
        it.
        """
        return self.term_at(index) == self.term

    def execute(self) -> None:
        """Apply committed commands in log order and complete their
        pending requests.
        """
        while self.executed < self.committed:
            self.executed += 1
            command = self.log[self.executed - 1].command
            result = None if command is None else self.map.execute(command)
            future = self.open.pop(self.executed, None)
            if future is not None and not future.done():
                future.set_result(result)

    # Client requests

    @endpoint(Command)
    def command(self, message: Command, sender: str) -> "asyncio.Future[Any]":
        """Append a command to the log, and respond with its result once
        it is committed.

        Raises:
            RefusedError: This node is not the leader, or loses
                leadership.
        """
        if self.role is not Role.LEADER:
            raise RefusedError(f"{self.id} does not lead")
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.open[len(self.log) + 1] = future
        self.add(message)
        return future
