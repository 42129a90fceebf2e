"""The simulated machine on which a node runs.

A machine has its own clock, random number generator and storage, and is up, paused or down. The same node
code runs here and in a real replica (`server.cluster.http_transport`).
"""

import asyncio
import math
import random
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from enum import Enum
from typing import Any, Literal, NamedTuple, Protocol

from analysis.simulation.faults import Storage
from analysis.simulation.loop import VirtualTimeLoop
from analysis.simulation.network import InFlightMessage, SimulatedNetwork
from analysis.simulation.settings import Settings
from analysis.simulation.trace import TraceRecorder
from server.cluster.node import Node, RefusedError
from server.cluster.surroundings import CallHandle, Envelope, Kind

MAX_DEFERRED = 10_000
"""Maximum number of messages and timers deferred during a pause. Further messages are dropped."""
REQUEST_IDS_PER_INCARNATION = 1_000_000_000
"""Offset added to a node's request numbers for each crash, so that no number is reused after a restart."""


class MachineState(Enum):
    """Whether a simulated machine is running, paused or crashed."""

    UP = "up"
    PAUSED = "paused"
    DOWN = "down"


MIN_WAIT_STEPS = 1e-6
"""Minimum duration of a nonzero timer, in steps, so that rounding cannot keep time from advancing."""


class MachineHost(Protocol):
    """The part of `World` that a machine depends on."""

    settings: Settings
    loop: VirtualTimeLoop
    network: SimulatedNetwork
    recorder: TraceRecorder | None

    @property
    def machines(self) -> Mapping[str, "SimulatedMachine"]: ...

    def report(self, node: str, where: str, error: Exception, /) -> None: ...

    def report_unknown_recipient(self, node: str, recipient: str, /) -> None: ...

    def touched(self, machine: "SimulatedMachine", /) -> None: ...


class NodeTimeout(NamedTuple):
    """What a node waits for, and the step at which that is due."""

    kind: Literal["deadline", "timer"]
    due: float


class MachineTimer:
    """A timer set by a node. It never fires if the node crashes first.

    `callback` becomes None once the timer has fired or been cancelled.
    """

    __slots__ = ("callback", "life", "machine")

    def __init__(self, machine: "SimulatedMachine", callback: Callable[[], None]) -> None:
        self.machine = machine
        self.life = machine.life
        self.callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        if self.callback is not None:
            self.callback = None
            self.machine.world.loop.record_cancellation()

    def cancelled(self) -> bool:
        """Whether the loop may purge this timer from its schedule."""
        return self.callback is None


class CollidingRandom(random.Random):
    """A random number generator whose first 32 bits are zeros, so that all nodes draw the same first number.

    This exposes algorithms that rely on random numbers being unique. A number with many more than 32 bits
    still differs between nodes, because such numbers practically never collide in real systems either.
    """

    zeros = 32

    def getrandbits(self, k: int, /) -> int:
        zeros = min(k, self.zeros)
        self.zeros -= zeros
        return super().getrandbits(k - zeros)

    def random(self) -> float:
        return self.getrandbits(53) / 2**53


class SimulatedMachine:
    """Hosts one node and provides its clock, storage and messaging. `others` holds the other nodes' IDs."""

    def __init__(self, world: MachineHost, id: str, others: tuple[str, ...], node_class: type[Node]) -> None:
        self.world = world
        self.id = id
        self.others = others
        self.rng = (CollidingRandom if world.settings.exercise else random.Random)(
            f"node {world.settings.seed} {id}"
        )
        self.stored: dict[str, Any] = {}
        """The node's persistent storage."""
        self.state = MachineState.DOWN
        self.node: Node | None = None
        self.life = 0
        """Incarnation number: the number of crashes so far."""
        self._node_class = node_class
        self._loop = world.loop
        self._deferred: deque[InFlightMessage | MachineTimer] = deque()
        self._timers: dict[MachineTimer, float] = {}
        """The step at which each timer fires. It is only filled if the trace records timeouts."""
        self._clock_rate = 1.0
        self._clock_base = 0.0, 0.0
        """The (simulation time, local time) in steps at the last change of the clock rate.

        The current local time is extrapolated from this pair.
        """
        self._latest_time = 0.0

    # Lifecycle

    def start(self) -> None:
        """Start a new node instance on the existing storage."""
        self.state = MachineState.UP
        try:
            node = self._node_class(self)
            if not hasattr(node, "surroundings"):
                raise TypeError(f"{self._node_class.__name__}.__init__() does not call Node.__init__")
            self.node = node
            self.node.start()
            self.node.members_changed()
        except Exception as error:
            self.report(error, "start")

    def crash(self, storage: Storage) -> None:
        """Stop the node at once and discard its memory. Also erase its storage if `storage` is `LOST`."""
        self.state = MachineState.DOWN
        self.life += 1
        if self.node is not None:
            self.node.stop()
        self.node = None
        for item in self._deferred:
            if isinstance(item, InFlightMessage):
                self.world.network.drop(item, "crash")
        self._deferred.clear()
        self._timers.clear()
        # Copy the storage so that late writes by cancelled coroutines do not persist.
        self.stored = {} if storage is Storage.LOST else dict(self.stored)

    def pause(self) -> None:
        """Suspend the node, deferring its messages and timers."""
        self.state = MachineState.PAUSED

    def resume(self) -> None:
        """Resume the node and process its deferred messages and timers in order."""
        self.state = MachineState.UP
        while self._deferred and self.state is MachineState.UP:
            item = self._deferred.popleft()
            if isinstance(item, MachineTimer):
                self._fire(item)
            else:
                self._loop.cause = item.id
                self.deliver(item)

    def _defer(self, item: InFlightMessage | MachineTimer) -> None:
        if isinstance(item, InFlightMessage) and len(self._deferred) >= MAX_DEFERRED:
            self.world.network.drop(item, "pause")
        else:
            self._deferred.append(item)

    def skew(self, factor: float, offset: float) -> None:
        """Run the node's clock at `factor` times simulation speed, and move it `offset` steps ahead."""
        self._clock_base = self._loop.now, self._clock() + offset
        self._clock_rate = factor

    def end_collisions(self) -> None:
        """Make the node's random numbers fair, because gossip to random peers needs that to converge."""
        if isinstance(self.rng, CollidingRandom):
            self.rng.zeros = 0

    @property
    def is_skewed(self) -> bool:
        """Whether the node's clock runs faster or slower than simulation time."""
        return self._clock_rate != 1.0

    def _clock(self) -> float:
        """Return the local time in steps."""
        world_base, clock_base = self._clock_base
        return clock_base + (self._loop.now - world_base) * self._clock_rate

    def find_timeout(self) -> NodeTimeout | None:
        """Return the node's `deadline` if it has such an attribute, and otherwise its next timer.

        A node that polls a deadline has a timer too, but that does not tell when the node will act.
        """
        self._timers = {timer: due for timer, due in self._timers.items() if not timer.cancelled()}
        if self.node is None:
            return None

        try:
            deadline = self.node.deadline  # type: ignore[attr-defined]
        except Exception:  # The attribute may not exist, or be a property that fails.
            due = min(self._timers.values(), default=math.inf)
            return NodeTimeout("timer", due) if math.isfinite(due) else None

        if not isinstance(deadline, int | float) or not 0 < deadline < math.inf:
            return None

        world_base, clock_base = self._clock_base
        due = world_base + (deadline * self._loop.steps_per_second - clock_base) / self._clock_rate
        return NodeTimeout("deadline", round(due, 6)) if math.isfinite(due) else None

    def deliver(self, message: InFlightMessage) -> None:
        """Deliver a message to the node. Defer it if the node is paused, and drop it if the node is down."""
        if self.state is not MachineState.UP:
            if self.state is MachineState.PAUSED:
                self._defer(message)
            else:
                self.world.network.drop(message, "crash")
            return
        envelope = message.envelope
        if self.life and envelope.kind in (Kind.ANSWER, Kind.REFUSAL):
            life, number = divmod(envelope.number, REQUEST_IDS_PER_INCARNATION)
            if life != self.life:  # The crash closed this response's connection.
                self.world.network.drop(message, "crash")
                return
            envelope = Envelope(
                envelope.sender, envelope.to, envelope.kind, number, envelope.type, envelope.message
            )
        if self.world.recorder is not None:
            self.world.network.record_receipt(message)
            self._mark_storage_dirty()
        if self.node is not None:
            self.node.receive(envelope)

    # The `Surroundings` interface

    def now(self) -> float:
        """Return the node's monotonic time in seconds."""
        self._latest_time = max(self._latest_time, self._clock())
        return self._latest_time / self._loop.steps_per_second

    def call_later(self, seconds: float, callback: Callable[[], None]) -> CallHandle:
        """Schedule a callback after a delay on the node's clock."""
        timer = MachineTimer(self, callback)
        steps = seconds * self._loop.steps_per_second / self._clock_rate
        when = round(self._loop.now + steps, 6)
        if when <= self._loop.now and steps > 0:
            when = self._loop.now + MIN_WAIT_STEPS  # Time must advance, or the node would keep waiting.
        self._loop.schedule(when, self._fire, timer)

        if self.world.recorder is not None and self.world.recorder.has_timeouts:
            self._timers[timer] = when
            self.world.touched(self)
        return timer

    def _fire(self, timer: MachineTimer) -> None:
        callback = timer.callback
        if callback is None or timer.life != self.life:
            return
        if self.state is MachineState.PAUSED:
            self._defer(timer)
            return
        timer.callback = None
        self._loop.cause = None
        self._mark_storage_dirty()
        callback()

    def run(self, work: Coroutine[Any, Any, None], name: str) -> "asyncio.Task[None]":
        return self._loop.create_task(work, name=name)

    def send(self, envelope: Envelope) -> None:
        if self.state is MachineState.DOWN:
            return  # Coroutines cancelled by the crash may still send during cleanup.
        if isinstance(envelope.message, type) and envelope.kind in (Kind.REQUEST, Kind.NOTICE):
            name = envelope.message.__name__
            raise TypeError(f"{name} is a message class, not a message: write {name}(), with its values")
        if not isinstance(envelope.to, str):
            raise TypeError(f"{envelope.to!r} is not a node id such as 'n1'. Call ask once for each node")
        if envelope.to not in self.world.machines and envelope.kind in (Kind.REQUEST, Kind.NOTICE):
            self.world.report_unknown_recipient(self.id, envelope.to)
        if envelope.kind is Kind.REFUSAL and envelope.to in self.world.machines:
            self._report_missing_endpoint(envelope)
        if self.life and envelope.kind is Kind.REQUEST:
            number = self.life * REQUEST_IDS_PER_INCARNATION + envelope.number
            envelope = Envelope(
                envelope.sender, envelope.to, envelope.kind, number, envelope.type, envelope.message
            )
        self.world.network.send(envelope)

    def _report_missing_endpoint(self, envelope: Envelope) -> None:
        """Report an error if `envelope` rejects another node's request because this node has no endpoint for
        it.
        """
        if str(envelope.message).startswith("there is no endpoint"):
            self.report(RefusedError(f"{envelope.message}: @endpoint({envelope.type}) declares one"), "ask")

    def report(self, error: Exception, where: str) -> None:
        """Report an error raised by the node's code."""
        self.world.report(self.id, where, error)

    @property
    def storage(self) -> dict[str, Any]:
        """The node's storage, or a copy while the machine is down so that writes have no effect."""
        self._mark_storage_dirty()
        return dict(self.stored) if self.state is MachineState.DOWN else self.stored

    def _mark_storage_dirty(self) -> None:
        self.world.touched(self)
