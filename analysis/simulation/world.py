"""The simulated world: nodes on machines, a network, a gateway and clients, all in virtual time.

`run_until` advances it to a given time, and `step` to its next event. Between calls, the caller may inject
faults with the same methods that the fault schedule uses. All randomness derives from the seed.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from analysis.simulation import faults
from analysis.simulation.algorithm import Algorithm
from analysis.simulation.checkers.history import Operation
from analysis.simulation.clients import Client, RequestRecord
from analysis.simulation.error_messages import (
    describe_error,
    find_failing_function,
    find_running_line,
    report_missing_awaits,
)
from analysis.simulation.faults import (
    ClockSkewFault,
    CrashFault,
    Fault,
    PartitionFault,
    PauseFault,
    SlowLinkFault,
    Storage,
)
from analysis.simulation.gateway import SimulatedGateway
from analysis.simulation.inspection import NodeInspector
from analysis.simulation.loop import SimulationStuckError, VirtualTimeLoop
from analysis.simulation.machine import MachineState, NodeTimeout, SimulatedMachine
from analysis.simulation.messages import GATEWAY
from analysis.simulation.network import InFlightMessage, SimulatedNetwork
from analysis.simulation.script import ScriptedClient
from analysis.simulation.settings import STEPS_PER_SECOND, Settings
from analysis.simulation.trace import TRACE_VERSION, TraceEvent, TraceRecorder, to_json_value
from server.cluster.node import NoAnswerError

MAX_ERRORS = 100
"""Maximum number of error messages to keep."""
MAX_SILENT_CALLS = 100_000
"""Maximum number of scheduled calls that one `step` runs while it waits for the next trace event."""

_ABSENT = object()


class World:
    """One simulation run, with its nodes, clients, network and virtual clock.

    A trace is produced only if a recorder is given.
    """

    make_loop: type[VirtualTimeLoop] = VirtualTimeLoop
    make_network: type[SimulatedNetwork] = SimulatedNetwork
    make_machine: type[SimulatedMachine] = SimulatedMachine
    follower: type[ScriptedClient] = ScriptedClient
    """Mixin that makes clients follow a script."""

    def __init__(
        self, settings: Settings, algorithm: Algorithm, recorder: TraceRecorder | None = None
    ) -> None:
        self.settings = settings
        self.algorithm = algorithm
        self.recorder = recorder
        self.loop = self.make_loop(STEPS_PER_SECOND)
        self.loop.set_exception_handler(self._on_loop_error)
        self.loop.before_event = algorithm.meter.count_event
        self.loop.on_blocking_sleep = self._report_blocking_sleep
        self.network = self.make_network(self.loop, settings, recorder)
        node_ids = [f"n{number}" for number in range(1, settings.nodes + 1)]
        self.nodes = (*node_ids, *algorithm.companions)
        self.machines = {id: self._create_machine(id) for id in self.nodes}
        self._client_class = algorithm.client
        if settings.script:
            self._client_class = type("Client", (self.follower, algorithm.client), {})
        self.gateway = SimulatedGateway(self.loop, self.network, node_ids, recorder)
        self.clients: dict[str, Client] = {}
        self.clients_go_on = True
        self.history: list[tuple[int, Operation]] = []
        """(operation number, operation) pairs in completion order. Failed operations are left out."""
        self.calls: Counter[str] = Counter()
        """Number of operations of each kind that clients have called."""
        self.failed = 0
        """Number of operations that had no effect."""
        self.unanswered: list[Operation] = []
        """Operations that ended without a response."""
        self.requests: list[RequestRecord] = []
        """The finished requests of all clients. They are recorded only if `Settings.answered` is set."""
        self.missing_method_error = ""
        """Error message for the first unimplemented method that a client called, or empty if there is none.
        """
        self.errors: list[str] = []
        """Messages of the errors raised by node and client code."""
        self.warnings: dict[int | None, str] = {}
        """The first warning about each line of the algorithm. A warning does not affect the verdict."""
        self._initial_shared_state = algorithm.snapshot_shared_state()
        self.listeners: list[Callable[[TraceEvent], None]] = []
        """Callbacks for world events such as crashes and restarts. They run even without a recorder."""
        self.takes_crash: Callable[[str], bool] = lambda node: True
        """Called with a node ID before each scheduled crash. If it returns False, the crash is skipped."""
        self._open_operations: dict[int, Operation] = {}
        """The operations in progress by number."""
        self._operation_count = 0
        self.last_value = 0
        self._last_stamp = 0.0
        self._partition: PartitionFault | None = None
        self._slow_links: dict[tuple[str, str], float] = {}
        self._active_faults: list[Fault] = []
        """Scheduled faults that are currently in effect."""
        self._dirty_machines: dict[str, SimulatedMachine] = {}
        self._recorded_storage: dict[str, Any] = {}
        self._recorded_timeouts: dict[str, NodeTimeout | None] = {}
        self._inspectors: dict[str, NodeInspector] = {}
        self._tasks: list[asyncio.Task[None]] = []

    # Lifecycle

    def _create_machine(self, id: str) -> SimulatedMachine:
        others = tuple(other for other in self.nodes[: self.settings.nodes] if other != id)
        return self.make_machine(self, id, others, self.algorithm.companions.get(id, self.algorithm.node))

    def _create_client(self, id: str) -> Client:
        roles = self.settings.roles
        return self._client_class(self, id, roles[(int(id[1:]) - 1) % len(roles)])

    def _start_client(self, client: Client) -> None:
        self._tasks.append(self.loop.create_task(client.run(), name=client.id))
        self._tasks[-1].add_done_callback(partial(self._on_client_done, client.id))

    def start(self) -> None:
        """Start nodes and clients, and schedule the faults."""
        self.clients = {f"c{n}": self._create_client(f"c{n}") for n in range(1, self.settings.clients + 1)}
        self.network.parties = {**self.machines, **self.clients, GATEWAY: self.gateway}
        self.network.steady = set(self.clients)
        schedule = self.schedule()
        self._record_run(schedule)
        if self.recorder is not None:
            self.loop.after_event = self._after_event
        self.loop.schedule(0.0, self._start_parties)
        for fault in schedule:
            self.loop.schedule(fault.at, self._start_fault, fault)
        if self.settings.stable_from is not None:
            self.loop.schedule(self.settings.stable_from, lambda _: self.network.disable_faults())

    def schedule(self) -> tuple[Fault, ...]:
        """Return all faults of the run: those in the settings, followed by those generated from the seed."""
        settings = self.settings
        return settings.faults + faults.draw_faults(settings.seed, self.nodes, settings.steps, settings.draws)

    def _start_parties(self, _: None) -> None:
        if self.algorithm.arrange is not None:
            self.algorithm.arrange(self)
        for machine in self.machines.values():
            machine.start()
            self._record_variables(machine)
        for client in self.clients.values():
            self._start_client(client)

    def run_until(self, end: float) -> None:
        """Run the simulation until step `end`."""
        with report_missing_awaits(self.algorithm.path, partial(self._record_error, "world")):
            self.loop.run_until(end)

    def run_until_clients_finish(self, end: float) -> None:
        """Run the simulation until step `end`, or until the second in which the last client finishes."""
        with report_missing_awaits(self.algorithm.path, partial(self._record_error, "world")):
            while self.now < end and not (self._tasks and all(task.done() for task in self._tasks)):
                self.loop.run_until(min(self.now + STEPS_PER_SECOND, end))

    def step(self) -> bool:
        """Run the simulation until it records a trace event. Return False if no event occurs."""
        before = 0 if self.recorder is None else self.recorder.count
        for _ in range(MAX_SILENT_CALLS):
            if not self.loop.step():
                return False
            if self.recorder is None or self.recorder.count > before:
                return True
        return False

    def settle(self, steps: float) -> None:
        """Stop the clients, clear all faults, and run for another `steps` steps."""
        self.clients_go_on = False
        self.heal()
        self.network.disable_faults()
        for id, machine in self.machines.items():
            machine.end_collisions()
            if machine.is_skewed:
                self.skew(id, 1.0)
            if machine.state is MachineState.DOWN:
                self.restart(id)
            elif machine.state is MachineState.PAUSED:
                self.resume(id)
        self.run_until(self.loop.now + steps)

    def close(self) -> None:
        """Stop all nodes and clients. Pending operations keep an unknown outcome."""
        self.recorder = self.network.recorder = self.loop.after_event = None
        self.loop.before_event = None
        self.loop.clear_schedule()
        self.loop.failure = None
        for machine in self.machines.values():
            machine.crash(Storage.KEPT)
        for task in [*self._tasks, *asyncio.all_tasks(self.loop)]:
            task.cancel()
        with suppress(SimulationStuckError):  # Abandon coroutines that ignore cancellation.
            self.loop.run_until(self.loop.now)
        self.loop.close()

    # Inspection and fault injection

    @property
    def now(self) -> float:
        """The current simulated time in steps."""
        return self.loop.now

    def pending(self) -> list[InFlightMessage]:
        """Return the in-flight messages in send order."""
        return list(self.network.under_way.values())

    def run_client(self, client: Client) -> None:
        """Start a new client, or one that has finished, while the simulation runs."""
        if client.id not in self.clients:
            self.clients[client.id] = self.network.parties[client.id] = client
            self.network.steady.add(client.id)
            self._record({"e": "client", "client": client.id})

        self.loop.cause = None
        self._start_client(client)

    def lose(self, id: int) -> bool:
        """Drop the in-flight message `id`. Return False if there is no such message."""
        return self.network.lose(id, "click")

    def crash(self, node: str, storage: Storage = Storage.KEPT) -> None:
        """Crash a node. Do nothing if the node is already down."""
        machine = self.machines[node]
        if machine.state is not MachineState.DOWN:
            self._record({"e": "crash", "node": node, "storage": storage.value})
            machine.crash(storage)
            self._record_variables(machine)
            if storage is Storage.LOST:
                self._recorded_storage.pop(node, None)

    def restart(self, node: str) -> None:
        """Start a node that is down."""
        machine = self.machines[node]
        if machine.state is MachineState.DOWN:
            self._record({"e": "restart", "node": node})
            machine.start()
            self._record_variables(machine)

    def pause(self, node: str) -> None:
        """Suspend a running node."""
        machine = self.machines[node]
        if machine.state is MachineState.UP:
            self._record({"e": "pause", "node": node})
            machine.pause()

    def resume(self, node: str) -> None:
        """Resume a paused node."""
        machine = self.machines[node]
        if machine.state is MachineState.PAUSED:
            self._record({"e": "resume", "node": node})
            machine.resume()
            self._record_variables(machine)

    def skew(self, node: str, factor: float, offset: float = 0.0) -> None:
        """Change a node's clock rate, and move its clock forward by `offset` steps."""
        self._record({"e": "skew", "node": node, "factor": factor, "offset": offset})
        self.machines[node].skew(factor, offset)
        self._record_timeout(self.machines[node])

    def partition(self, groups: Sequence[Sequence[str]]) -> None:
        """Partition the network into groups, replacing any earlier partition."""
        self._partition = None
        self.network.part(groups)
        self._record({"e": "partition", "groups": [list(group) for group in groups]})

    def heal(self) -> None:
        """End any network partition and restore the normal delay of all slow links."""
        for (sender, to), factor in list(self._slow_links.items()):
            if factor != 1.0:
                self.slow(sender, to, 1.0)
        if self.network.groups is not None:
            self._end_partition()

    def _end_partition(self) -> None:
        self._partition = None
        self.network.part(())
        self._record({"e": "heal"})

    def slow(self, sender: str, to: str, factor: float) -> None:
        """Multiply the delays of a directed link. A factor of 1 restores them."""
        self._slow_links[sender, to] = factor
        self.network.slow(sender, to, factor)
        self._record({"e": "slow", "from": sender, "to": to, "factor": factor})

    # Fault schedule

    def _start_fault(self, fault: Fault) -> None:
        if not self.clients_go_on:
            return  # No faults start while the world settles.
        self.loop.cause = None
        until = None if isinstance(fault, ClockSkewFault) else fault.until
        if isinstance(fault, CrashFault):
            if not self.takes_crash(fault.node):
                return
            self.crash(fault.node, fault.storage)
        elif isinstance(fault, PauseFault):
            self.pause(fault.node)
        elif isinstance(fault, PartitionFault):
            self.partition(fault.groups)
            self._partition = fault
        elif isinstance(fault, ClockSkewFault):
            self.skew(fault.node, fault.factor, fault.offset)
        else:
            self.slow(fault.sender, fault.to, fault.factor)
        self._active_faults.append(fault)
        if until is not None:
            self.loop.schedule(until, self._end_fault, fault)

    def _end_fault(self, fault: Fault) -> None:
        """Undo a scheduled fault, unless another fault of the same kind affects the same node or link."""
        self.loop.cause = None
        self._active_faults.remove(fault)
        others = [other for other in self._active_faults if type(other) is type(fault)]
        if isinstance(fault, CrashFault):
            if not any(isinstance(other, CrashFault) and other.node == fault.node for other in others):
                self.restart(fault.node)
        elif isinstance(fault, PauseFault):
            if not any(isinstance(other, PauseFault) and other.node == fault.node for other in others):
                self.resume(fault.node)
        elif isinstance(fault, PartitionFault):
            if self._partition is fault:  # Otherwise a later partition has replaced it.
                self._end_partition()
        elif isinstance(fault, SlowLinkFault):
            link = fault.sender, fault.to
            factors = [
                slow.factor
                for slow in others
                if isinstance(slow, SlowLinkFault) and (slow.sender, slow.to) == link
            ]
            self.slow(*link, factors[-1] if factors else 1.0)

    # Operation history

    def stamp(self) -> float:
        """Return a strictly increasing timestamp, so that simultaneous events keep their order."""
        self._last_stamp = max(self.now, math.nextafter(self._last_stamp, math.inf))
        return self._last_stamp

    def next_value(self) -> int:
        """Return a value that no client has written yet: 1, 2, 3 …"""
        self.last_value += 1
        return self.last_value

    def invoke(self, client: str, operation: Operation) -> int:
        """Record the call of an operation and return its number."""
        self._operation_count += 1
        self.calls[operation.kind] += 1
        number = self._operation_count
        self._open_operations[number] = operation
        args = [to_json_value(value) for value in (operation.key, operation.argument) if value is not None]
        self._record({"e": "invoke", "op": number, "client": client, "name": operation.kind, "args": args})
        return number

    def in_progress(self) -> list[tuple[int, Operation]]:
        """Return (operation number, operation) for each operation that has not yet returned."""
        return list(self._open_operations.items())

    def returned(self, number: int, outcome: str, operation: Operation | None = None) -> None:
        """Record the end of an operation.

        Args:
            outcome: A value of `OperationOutcome`.
            operation: The operation with its result, or None if there was no response.
        """
        called = self._open_operations.pop(number)
        if operation is None:
            operation = called
            self.unanswered.append(called)
        if outcome == "failed":
            self.failed += 1
        else:
            self.history.append((number, operation))
        value = to_json_value(operation.result) if operation.completed else None
        self._record({"e": "return", "op": number, "outcome": outcome, "value": value})

    def _on_client_done(self, id: str, task: "asyncio.Task[None]") -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.report(id, "operate", error)

    # Errors and tracing

    def report(self, id: str, where: str, error: BaseException) -> None:
        """Record an error raised by node or client code."""
        path = self.algorithm.path
        self._record_error(
            id,
            f"{find_failing_function(error, path) or where}: "
            f"{describe_error(error, path, self.algorithm.node)}",
        )

    def report_unknown_recipient(self, node: str, recipient: str) -> None:
        """Warn of a message to an ID that is not a node, unless it is that of a client or the gateway.

        This is not an error, because an algorithm for a fixed set of nodes may tolerate the missing ones.
        """
        if recipient in self.network.parties:
            return

        text = f"there is no node {recipient!r}, so the message is lost. Use one of {', '.join(self.nodes)}"
        self._warn(node, text)

    def _report_blocking_sleep(self) -> None:
        text = "time.sleep() lets no simulated time pass, so it is skipped. Use await self.sleep(seconds)"
        self._warn("world", text)

    def _warn(self, node: str, text: str) -> None:
        """Record a warning about the running line of the algorithm, unless that line already has one."""
        line = find_running_line(self.algorithm.path)
        if line in self.warnings:
            return

        self.warnings[line] = f"line {line}: {text}" if line else text
        self._record({"e": "warning", "node": node, "text": self.warnings[line]})

    def check_method_exists(self, client: str, message_type: str) -> None:
        """Record an error if the algorithm lacks the method that handles a client's message type.

        Outside an exercise, a `Register` may therefore omit `write` if all clients only read.
        """
        if not self.missing_method_error and (error := self.algorithm.missing_methods.get(message_type)):
            self.missing_method_error = error
            self._record_error(client, error)

    def _record_error(self, id: str, text: str) -> None:
        if len(self.errors) < MAX_ERRORS:
            self.errors.append(f"{id}, {text}")
        self._record({"e": "error", "node": id, "text": text})

    def changed_by_nodes(self) -> list[str]:
        """Return the names of the algorithm's module and class variables that the run has modified."""
        return [
            name
            for name, text in self.algorithm.snapshot_shared_state().items()
            if self._initial_shared_state.get(name) != text
        ]

    def _on_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception") or RuntimeError(context.get("message", "an unknown error"))
        if "future" in context and isinstance(error, NoAnswerError):
            # A request that nobody awaits any more has failed, such as one left over by `as_completed`.
            # That is normal, and asyncio reports it only when the garbage collector happens to run.
            return
        if self.recorder is not None or not loop.is_closed():
            self.report("world", "callback", error)

    def _record(self, event: TraceEvent) -> None:
        event = {"t": round(self.loop.now, 6), **event}
        if self.recorder is not None:
            self.recorder.add(event)
        for listener in self.listeners:
            listener(event)

    def _record_run(self, schedule: Sequence[Fault]) -> None:
        if self.recorder is not None:
            description = self.settings.describe()
            description["faults"] = [f"{fault.option} {fault}" for fault in schedule]
            details = {"detailed": True, "endpoints": list(self.algorithm.node.endpoints)}
            self.recorder.add(
                {
                    "e": "run",
                    "version": TRACE_VERSION,
                    "seed": self.settings.seed,
                    "algorithm": self.algorithm.name,
                    "nodes": list(self.nodes),
                    "clients": list(self.clients),
                    "settings": description,
                    **(details if self.recorder.is_detailed else {}),
                }
            )

    def touched(self, machine: SimulatedMachine) -> None:
        """Note that a machine's storage may have changed, so that `_after_event` records it in the trace."""
        if self.recorder is not None:
            self._dirty_machines[machine.id] = machine

    def _after_event(self) -> None:
        """Enforce the trace length limit, and record each node's storage in the trace if the event changed
        it.
        """
        assert self.recorder is not None  # noqa: S101 - for the type checker
        self.recorder.check_length()
        for id, machine in self._dirty_machines.items():
            if machine.state is MachineState.DOWN:
                continue
            storage = to_json_value(machine.stored)
            if storage != self._recorded_storage.get(id, _ABSENT if storage else {}):
                self._recorded_storage[id] = storage
                self._record({"e": "store", "node": id, "storage": storage})
            self._record_variables(machine)
        self._dirty_machines.clear()

    def _record_variables(self, machine: SimulatedMachine) -> None:
        """Add the changes of a node's variables to a detailed trace.

        The world's listeners do not get this event, because a run must be the same with and without a trace.
        """
        if self.recorder is None or not self.recorder.is_detailed:
            return

        inspector = self._inspectors.setdefault(machine.id, NodeInspector())
        if changes := inspector.find_changes(machine.stored, machine.node):
            self.recorder.add(
                {"t": round(self.now, 6), "e": "variables", "node": machine.id, "changes": changes}
            )
        self._record_timeout(machine)

    def _record_timeout(self, machine: SimulatedMachine) -> None:
        if self.recorder is None or not self.recorder.has_timeouts:
            return

        timeout = machine.find_timeout()
        if timeout != self._recorded_timeouts.get(machine.id):
            self._recorded_timeouts[machine.id] = timeout
            kind, due = timeout or (None, None)
            self.recorder.add(
                {"t": round(self.now, 6), "e": "timeout", "node": machine.id, "kind": kind, "due": due}
            )
