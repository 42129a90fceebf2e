"""The simulated network, which delays, drops, duplicates and reorders messages.

Each directed link has its own random number generators, so faults elsewhere do not change its behavior. A
response never reaches a node that crashed after sending the request, because a crash closes connections.

A message to a node that does not exist only causes a warning, because an algorithm for a fixed set of nodes
may tolerate that.
"""

import random
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from typing import Protocol

from analysis.simulation.complete.fingerprint import StateFingerprint
from analysis.simulation.inspection import describe_fields
from analysis.simulation.loop import VirtualTimeLoop
from analysis.simulation.message_copy import copy_message
from analysis.simulation.settings import Settings
from analysis.simulation.trace import TraceRecorder, format_value
from server.cluster.surroundings import Envelope, Kind

MAX_IN_FLIGHT_MESSAGES = 500_000
MAX_REORDER_DELAY_FACTOR = 10
"""Maximum delay multiplier for a reordered message."""
HELD_BACK_SHARE = 2 / 3
"""Share of the messages in a late burst that are held back.

The others arrive on time, so an update often reaches a minority of the nodes and then stalls.
"""


class TooManyMessagesError(Exception):
    """The nodes send messages faster than the network delivers them."""


class MessageReceiver(Protocol):
    """A message destination: a machine, a client or the gateway."""

    def deliver(self, message: "InFlightMessage") -> None:
        """Receive a message."""


class InFlightMessage:
    """A message that has been sent but not yet delivered.

    Args:
        id: Message number in the trace.
        sent: Send time in steps.
        due: Arrival time in steps.
        cause: ID of the message whose receipt caused this one.
    """

    __slots__ = ("cause", "due", "envelope", "id", "is_lost", "sent")

    def __init__(self, id: int, envelope: Envelope, sent: float, due: float, cause: int | None) -> None:
        self.id = id
        self.envelope = envelope
        self.sent = sent
        self.due = due
        self.cause = cause
        self.is_lost = False

    def cancelled(self) -> bool:
        """Whether the message is lost, so that the loop may purge its delivery."""
        return self.is_lost


class _Link:
    """A one-way network link between two nodes or clients."""

    __slots__ = ("delay", "factor", "is_between_nodes", "last_arrival", "random")

    def __init__(self, delay: Callable[[], float], draw: Callable[[], float]) -> None:
        self.delay = delay
        self.random = draw
        self.factor = 1.0
        self.is_between_nodes = False
        self.last_arrival = 0.0


class SimulatedNetwork:
    """Delivers messages between nodes and clients, with the configured delays, losses and duplicates.

    If a recorder is given, every send, receipt and loss is written to the trace.
    """

    def __init__(self, loop: VirtualTimeLoop, settings: Settings, recorder: TraceRecorder | None) -> None:
        self.parties: dict[str, MessageReceiver] = {}
        self.steady: set[str] = set()
        """IDs of the clients. Messages to or from them are never duplicated, because real clients use TCP."""
        self.sent = 0
        self.sent_between_nodes = 0
        """Number of messages from one node to another, without duplicates."""
        self.lost = 0
        self.under_way: dict[int, InFlightMessage] = {}
        self.groups: dict[str, int] | None = None
        """Maps each node or client to its side of the network partition. It is None if there is no partition.
        """
        self._loop = loop
        self._settings = settings
        self.recorder = recorder
        self._links: dict[tuple[str, str], _Link] = {}
        self._is_reliable = not (
            settings.loss or settings.duplicate or settings.reorder or settings.late or settings.ordered
        )
        self._burst = ("", 0.0)
        """The sender and time of the latest message."""
        self._is_burst_late = False
        self._held_back: dict[Hashable, dict[str, bool] | None] = {}
        """For `late_alike`: whether a request is held back from each recipient, or None if it is on time."""

    # Sending

    def send(self, envelope: Envelope) -> None:
        """Schedule an envelope for delivery.

        Raises:
            TooManyMessagesError: Too many messages are in flight.
        """
        loop = self._loop
        link = self._links.get((envelope.sender, envelope.to)) or self._create_link(
            envelope.sender, envelope.to
        )
        delay, is_reliable = link.delay(), self._is_reliable
        if link.is_between_nodes:
            self.sent_between_nodes += 1
        elif self._settings.client_delay is not None and envelope.sender != envelope.to:
            delay, is_reliable = self._settings.client_delay, True
        if not is_reliable:
            delay = self._adjust_delay(link, delay, envelope)
        due = loop.now + delay * link.factor
        message = self._schedule_delivery(envelope, due)
        if self.recorder is not None:
            self._record_send(message, self.recorder)
        if self.groups is not None and self._is_partitioned(envelope):
            self._lose_halfway(message, "partition")
        elif not is_reliable:
            self._lose_or_duplicate(message, link)

    def _schedule_delivery(self, envelope: Envelope, due: float) -> InFlightMessage:
        loop = self._loop
        self.sent += 1
        if (sent := copy_message(envelope.message)) is not envelope.message:
            to, kind, number = envelope.to, envelope.kind, envelope.number
            envelope = Envelope(envelope.sender, to, kind, number, envelope.type, sent)
        message = InFlightMessage(self.sent, envelope, loop.now, due, loop.cause)
        self.under_way[message.id] = message
        if len(self.under_way) > MAX_IN_FLIGHT_MESSAGES:
            loop.failure = TooManyMessagesError(
                f"at step {loop.now:g}, more than {MAX_IN_FLIGHT_MESSAGES:,} messages are on their way"
            )
            raise loop.failure
        loop.schedule(due, self._arrive, message)
        return message

    def _adjust_delay(self, link: _Link, delay: float, envelope: Envelope) -> float:
        """Apply the `late`, `reorder` and `ordered` settings to a delay."""
        settings = self._settings
        if settings.late and self._is_held_back(link, envelope):
            delay += self._draw_lateness(link)
        if settings.reorder and link.random() < settings.reorder:
            delay += round(delay * (MAX_REORDER_DELAY_FACTOR - 1) * link.random(), 6)
        if settings.ordered:
            delay = max(delay, link.last_arrival - self._loop.now)
            link.last_arrival = self._loop.now + delay
        return delay

    def _is_held_back(self, link: _Link, envelope: Envelope) -> bool:
        """Decide whether a message belongs to a late burst, and is among those that are held back."""
        if self._settings.late_one_way and envelope.kind is not Kind.NOTICE:
            return False
        if not self._settings.late_alike:
            if self._burst != (burst := (envelope.sender, self._loop.now)):
                self._burst, self._is_burst_late = burst, link.random() < self._settings.late
            return self._is_burst_late and link.random() < HELD_BACK_SHARE
        if envelope.kind in (Kind.ANSWER, Kind.REFUSAL):
            return False
        content = StateFingerprint().add(envelope.message).value()
        if content not in self._held_back:
            # The first request is usually the query with which every operation starts. Holding it back would
            # stop the whole run.
            is_late = self._held_back and link.random() < self._settings.late
            self._held_back[content] = {} if is_late else None
        recipients = self._held_back[content]
        return recipients is not None and recipients.setdefault(envelope.to, link.random() < HELD_BACK_SHARE)

    def _draw_lateness(self, link: _Link) -> float:
        """Return the extra delay of a held-back message. It tends to be long, and ends by `stable_from`."""
        limit, stable_from = self._settings.lateness, self._settings.stable_from
        if stable_from is not None:
            limit = min(limit, (stable_from - self._loop.now) / max(link.factor, 1))
        return float(int(limit * link.random() ** 0.5))

    def _lose_or_duplicate(self, message: InFlightMessage, link: _Link) -> None:
        """Randomly drop or duplicate a message."""
        settings, envelope = self._settings, message.envelope
        if settings.loss and link.random() < settings.loss and envelope.sender != envelope.to:
            self._lose_halfway(message, "loss")
            return
        if not settings.duplicate or link.random() >= settings.duplicate:
            return
        if envelope.sender in self.steady or envelope.to in self.steady:
            return
        delay = link.delay() + (
            self._draw_lateness(link) if settings.late and link.random() < HELD_BACK_SHARE else 0
        )
        copy = self._schedule_delivery(envelope, self._loop.now + delay * link.factor)
        if self.recorder is not None:
            self.recorder.add(
                {"t": copy.sent, "e": "duplicate", "id": copy.id, "of": message.id, "due": round(copy.due, 6)}
            )

    def _create_link(self, sender: str, to: str) -> _Link:
        """Create a link with its own random number generators."""
        rng = random.Random(f"link {self._settings.seed} {sender} {to}")
        fault_rng = random.Random(f"chances {self._settings.seed} {sender} {to}")
        link = _Link(self._settings.delay.sampler(rng), fault_rng.random)
        link.is_between_nodes = sender != to and self.steady.isdisjoint((sender, to))
        self._links[sender, to] = link
        return link

    # Delivery

    def _arrive(self, message: InFlightMessage) -> None:
        if message.is_lost:
            return
        del self.under_way[message.id]
        envelope = message.envelope
        party = self.parties.get(envelope.to)
        if party is None:
            self.drop(message, "stopped")
        elif self.groups is not None and self._is_partitioned(envelope):
            self.drop(message, "partition")
        else:
            self._loop.cause = message.id
            party.deliver(message)

    def lose(self, id: int, why: str) -> bool:
        """Drop the in-flight message `id` and record the reason `why`.

        Return False if there is no such message.
        """
        message = self.under_way.pop(id, None)
        if message is None:
            return False
        self._loop.record_cancellation()
        self.drop(message, why)
        return True

    def _lose_halfway(self, message: InFlightMessage, reason: str) -> None:
        """Drop a message halfway to its destination, so that the loss is visible in a replay."""
        halfway = round((message.sent + message.due) / 2, 6)
        self._loop.schedule(halfway, lambda _: self.lose(message.id, reason))

    def drop(self, message: InFlightMessage, why: str) -> None:
        """Mark a message as lost. `why` is recorded in the trace."""
        message.is_lost = True
        self.lost += 1
        if self.recorder is not None:
            self.recorder.add({"t": round(self._loop.now, 6), "e": "lose", "id": message.id, "why": why})

    def record_receipt(self, message: InFlightMessage) -> None:
        """Record a message's receipt in the trace."""
        if self.recorder is not None:
            self.recorder.add({"t": round(self._loop.now, 6), "e": "receive", "id": message.id})

    # Partitions and slow links

    def part(self, groups: Sequence[Sequence[str]]) -> None:
        """Partition the network, or heal it if `groups` is empty. An ID in no group can reach everyone."""
        self.groups = {name: number for number, group in enumerate(groups) for name in group} or None

    def disable_faults(self) -> None:
        """Stop dropping, duplicating, reordering and holding back messages."""
        self._settings = replace(self._settings, loss=0.0, duplicate=0.0, reorder=0.0, late=0.0)

    def slow(self, sender: str, to: str, factor: float) -> None:
        """Multiply the delay of future messages from `sender` to `to` by `factor`."""
        link = self._links.get((sender, to)) or self._create_link(sender, to)
        link.factor = factor

    def _is_partitioned(self, envelope: Envelope) -> bool:
        assert self.groups is not None  # noqa: S101 - for the type checker
        sender_group, receiver_group = self.groups.get(envelope.sender), self.groups.get(envelope.to)
        return sender_group is not None and receiver_group is not None and sender_group != receiver_group

    # Tracing

    @staticmethod
    def _record_send(message: InFlightMessage, recorder: TraceRecorder) -> None:
        envelope = message.envelope
        is_response = envelope.kind in (Kind.ANSWER, Kind.REFUSAL)
        recorder.add(
            {
                "t": round(message.sent, 6),
                "e": "send",
                "id": message.id,
                "from": envelope.sender,
                "to": envelope.to,
                "kind": envelope.kind.value,
                "type": envelope.type,
                "text": format_value(envelope.message)
                if not is_response
                else f"{envelope.type}: {format_value(envelope.message)}",
                "due": round(message.due, 6),
                "cause": message.cause,
                **({"fields": describe_fields(envelope.message)} if recorder.is_detailed else {}),
            }
        )
