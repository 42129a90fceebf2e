"""A simulation in which events occur only in the order given by `--order`, a comma-separated list of these:

    c1          the client sends its next request; client requests and responses arrive immediately
    n1-n2.3     the third message from n1 to n2 arrives; unlisted ones are late, or lost with `--loss 1`
    n1+0.5      the clock of a node or client, which is otherwise frozen, advances by half a second
    n1:crash    the node crashes and restarts; `n1:wipe` also erases its storage

The exhaustive search reports counterexamples in this form. After the last event, `OrderedWorld.settle` lets
the clocks run normally again.
"""

import asyncio
import re
from collections import Counter, defaultdict
from collections.abc import Callable
from contextvars import Context, ContextVar
from typing import Any

from analysis.simulation.algorithm import Algorithm
from analysis.simulation.faults import Storage
from analysis.simulation.loop import VirtualTimeLoop
from analysis.simulation.machine import SimulatedMachine
from analysis.simulation.messages import GATEWAY
from analysis.simulation.network import InFlightMessage, SimulatedNetwork
from analysis.simulation.script import ScriptedClient
from analysis.simulation.settings import Settings
from analysis.simulation.trace import TraceRecorder
from analysis.simulation.world import World
from server.cluster.surroundings import CallHandle, Envelope

STEPS_PER_EVENT = 4
"""Simulated steps between two events of `--order`. They leave time for a client's request and response."""
EVENT_PATTERN = re.compile(
    r"(?P<party>\w+)(?:-\w+\.\d+|\+(?P<seconds>\d+(?:\.\d+)?)|:(?P<crash>crash|wipe))?"
)
STORAGE_BY_CRASH_KIND = {"crash": Storage.KEPT, "wipe": Storage.LOST}
_SLEEP_CALLBACKS = ("Node.sleep.<locals>.<lambda>", "_set_result_unless_cancelled")
"""The callbacks that wake up `Node.sleep` and `asyncio.sleep`."""

_current_party: ContextVar[str] = ContextVar("party", default="")
"""ID of the node or client whose code is running. Its tasks and callbacks inherit the value."""


def schedule_events(order: str) -> list[tuple[int, str]]:
    """Assign a time to each event of an `--order` list, and return (time, event) pairs."""
    return [
        (STEPS_PER_EVENT * position, event) for position, event in enumerate(order.split(","), 1) if event
    ]


class ManualClockLoop(VirtualTimeLoop):
    """An event loop with a separate clock for each node and client, which only `advance_clock` moves."""

    def __init__(self, steps_per_second: float) -> None:
        super().__init__(steps_per_second)
        self.clocks: defaultdict[str, float] = defaultdict(float)
        self.timers: defaultdict[str, list[asyncio.TimerHandle]] = defaultdict(list)
        self.sleepers: dict[int, str] = {}
        """Maps a timer's `id` to the name of the task that sleeps on it, or to "" if the timer is not a
        sleep.
        """
        self._released_at: float | None = None

    def time(self) -> float:
        """Return the time in seconds on the clock of the node or client whose code is running."""
        return self.clocks[_current_party.get()] + (
            0 if self._released_at is None else super().time() - self._released_at
        )

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback on the clock of the node or client whose code is running."""
        if self._released_at is not None:
            return super().call_at(when - self.time() + super().time(), callback, *args, context=context)
        timer = asyncio.TimerHandle(round(when, 6), callback, args, self, context)
        self.timers[_current_party.get()].append(timer)
        task = (
            asyncio.current_task(self) if getattr(callback, "__qualname__", "") in _SLEEP_CALLBACKS else None
        )
        self.sleepers[id(timer)] = task.get_name() if task else ""
        return timer

    def advance_clock(self, party: str, seconds: float) -> None:
        """Advance the clock of a node or client, and fire its due timers."""
        now = self.clocks[party] = round(self.clocks[party] + seconds, 6)
        for timer in sorted(self.timers.pop(party, ())):
            if timer.when() <= now:
                self.schedule(self.now, self._fire, timer)
            else:
                self.timers[party].append(timer)

    def release_clocks(self) -> None:
        """Unfreeze all clocks, so that they follow simulation time and pending timers fire on their own."""
        self._released_at = super().time()
        for party, timers in self.timers.items():
            for timer in timers:
                remaining = timer.when() - self.clocks[party]
                self.schedule(self.now + remaining * self.steps_per_second, self._fire, timer)


class OrderedNetwork(SimulatedNetwork):
    """A network that delivers each message when the explicit event order (`--order`) calls for it."""

    def __init__(self, loop: VirtualTimeLoop, settings: Settings, recorder: TraceRecorder | None) -> None:
        super().__init__(loop, settings, recorder)
        self._schedule = schedule_events(settings.order)
        self._counts: Counter[str] = Counter()

    def send(self, envelope: Envelope) -> None:
        now, end = self._loop.now, self._settings.steps
        if now >= end:
            super().send(envelope)
            return
        link = f"{envelope.sender}-{envelope.to}"
        self._counts[link] += 1
        name = f"{link}.{self._counts[link]}"
        times: list[float] = [time for time, event in self._schedule if event == name and time > now]
        if {envelope.sender, envelope.to} & {*self.steady, GATEWAY}:
            times = [now + 1]
        for due in times or [end + 1]:
            message = self._schedule_delivery(envelope, due)
            if self.recorder is not None:
                self._record_send(message, self.recorder)
        if not times and self._settings.loss and envelope.sender != envelope.to:
            self._lose_halfway(message, "loss")


class OrderedMachine(SimulatedMachine):
    """A simulated machine whose clock is frozen until an event of `--order` advances it."""

    def start(self) -> None:
        _current_party.set(self.id)
        super().start()

    def deliver(self, message: InFlightMessage) -> None:
        _current_party.set(self.id)
        super().deliver(message)

    def find_timeout(self) -> None:
        """Return no timeout, because a frozen clock does not approach one."""

    def now(self) -> float:
        return self._loop.time()

    def call_later(self, seconds: float, callback: Callable[[], None]) -> CallHandle:
        return self._loop.call_later(seconds, callback)


class OrderedClient(ScriptedClient):
    """A scripted client that sends each request when the explicit event order (`--order`) calls for it."""

    turn_future: "asyncio.Future[None] | None" = None

    async def run(self) -> None:
        _current_party.set(self.id)
        await super().run()

    async def pause(self) -> None:
        """Do not pause, because the event order determines all timing."""

    async def wait_for_turn(self) -> None:
        """Block until the event order lets this client send its next request, through `grant_turn`."""
        self.turn_future = self.world.loop.create_future()
        await self.turn_future

    def grant_turn(self) -> None:
        """Let the client send its next request, if it is waiting to send one."""
        future, self.turn_future = self.turn_future, None
        if future is not None:
            future.set_result(None)


class OrderedWorld(World):
    """A simulation in which events occur in the explicit order given by `Settings.order`."""

    loop: ManualClockLoop
    make_loop, make_machine, follower = ManualClockLoop, OrderedMachine, OrderedClient
    make_network: type[SimulatedNetwork] = OrderedNetwork

    def __init__(
        self, settings: Settings, algorithm: Algorithm, recorder: TraceRecorder | None = None
    ) -> None:
        super().__init__(settings, algorithm.with_stand_ins(), recorder)

    def start(self) -> None:
        """Start nodes and clients, and schedule the events."""
        super().start()
        for time, event in schedule_events(self.settings.order):
            self.loop.schedule(time, self.apply_event, event)

    def apply_event(self, event: str) -> None:
        """Apply a clock, crash or client event. `OrderedNetwork` handles message deliveries."""
        match = EVENT_PATTERN.fullmatch(event)
        assert match is not None  # noqa: S101 - the options are checked
        party, self.loop.cause = match["party"], None
        if match["seconds"]:
            self.loop.advance_clock(party, float(match["seconds"]))
        elif match["crash"]:
            self.crash(party, STORAGE_BY_CRASH_KIND[match["crash"]])
            self.loop.timers.pop(party, None)
            self.loop.schedule(self.now, self.restart, party)  # Let its coroutines finish first.
        elif isinstance(client := self.clients.get(event), OrderedClient):
            client.grant_turn()

    def settle(self, steps: float) -> None:
        """Unfreeze the clocks, then run without clients or faults so that the nodes can converge."""
        self.loop.release_clocks()
        super().settle(steps)
