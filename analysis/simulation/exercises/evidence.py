"""Collects facts about a failing run of an exercise, by repeating it with a trace and with small changes."""

import asyncio
import re
from collections.abc import Iterator
from dataclasses import replace
from functools import cached_property
from typing import Any, NamedTuple

from analysis.simulation import run
from analysis.simulation.algorithm import Algorithm
from analysis.simulation.checkers.history import Operation
from analysis.simulation.exercises.clients import ConvergingClient
from analysis.simulation.exercises.stale_state import (
    SYNCHRONIZATION_TYPES,
    AccessTracker,
    StaleAccess,
    serialize_methods,
)
from analysis.simulation.script import format_script, parse_script
from analysis.simulation.settings import Settings
from analysis.simulation.trace import TraceEvent, format_value
from analysis.simulation.watchdog import detect_stall
from server.cluster.node import Node
from server.cluster.surroundings import Kind, Surroundings

MAX_ADDITIONS = 12
"""Maximum number of additions whose possible sums are listed. Each one can double their number."""
MAX_SUSPECTS = 4
"""Maximum number of variables that are examined for a race. Each one takes a run."""


class MissingUpdate(NamedTuple):
    """An update that a node lacks at the end of a run, with the attempts to deliver it.

    Args:
        attempts: The `send` events of the messages to `node` that may have carried the update.
        is_received: Whether one of these messages arrived.
        responders: The other nodes that have responded to a request with the update.
        restart: The first `restart` event after the last attempt at a node that has the update, or None.
        silence: Steps from the last attempt to the end of the run.
    """

    update: Operation
    node: str
    attempts: list[TraceEvent]
    is_received: bool
    responders: list[str]
    restart: TraceEvent | None
    silence: float


class RunEvidence:
    """The facts of one failing run. The methods repeat the run, and can raise what `run.simulate` raises."""

    def __init__(self, outcome: run.SimulationOutcome, algorithm: Algorithm) -> None:
        self.settings = outcome.settings
        self.history = outcome.history
        self._algorithm = algorithm

    @cached_property
    def _events(self) -> list[TraceEvent]:
        events: list[TraceEvent] = []
        run.simulate(
            self.settings, algorithm=self._algorithm, record=False, explain=False, listener=events.append
        )
        return events

    def _select(self, kind: str) -> Iterator[TraceEvent]:
        return (event for event in self._events if event["e"] == kind)

    def _find_position(self, kind: str, operation: Operation) -> int:
        """Return the trace position of an operation's `invoke` or `return`, or the end of the trace."""
        number = next(number for number, other in self.history.items() if other == operation)
        found = (i for i, event in enumerate(self._events) if event["e"] == kind and event["op"] == number)
        return next(found, len(self._events))

    def find_node(self, operation: Operation) -> str:
        """Return the node to which the client first sent an operation."""
        later = self._events[self._find_position("invoke", operation) :]
        return next((e["to"] for e in later if e["e"] == "send" and e["from"] == operation.client), "")

    def find_holders(self, update: Operation, by: Operation) -> set[str]:
        """Return the nodes that may have stored an update's value when the operation `by` returned.

        The storage format is the solution's own. A node is left out only if its storage has not changed since
        the update was called, or if other nodes show the value and it never has. If the run never uses
        storage, every node that received a message may have the value in an attribute.
        """
        span = self._events[self._find_position("invoke", update) : self._find_position("return", by)]
        if next(self._select("store"), None) is None:
            recipients = {event["id"]: event["to"] for event in self._select("send")}
            reached = {recipients.get(event["id"]) for event in span if event["e"] == "receive"}
            return {node for node in self._events[0]["nodes"] if node in reached}
        stores = [event for event in span if event["e"] == "store"]
        showing = {event["node"] for event in stores if _shows(event, update.argument)}
        return showing or {event["node"] for event in stores}

    def find_receivers(self, update: Operation, by: Operation) -> set[str]:
        """Return the nodes that had received an update's value from a node when `by` returned."""
        span = self._events[self._find_position("invoke", update) : self._find_position("return", by)]
        carriers = {
            event["id"]: event["to"]
            for event in span
            if event["e"] == "send" and event["kind"] in (Kind.REQUEST.value, Kind.NOTICE.value)
            if event["from"] in self._events[0]["nodes"] and _contains(event["text"], update.argument)
        }
        return {
            carriers[event["id"]] for event in span if event["e"] == "receive" and event["id"] in carriers
        }

    def find_overwrite(self, update: Operation, older: Any = None) -> TraceEvent | None:
        """Return the `store` event in which a node dropped an update's value, for `older` if given."""
        previous: dict[str, TraceEvent] = {}
        holders = set()
        start = self._find_position("invoke", update)
        for position, event in enumerate(self._events):
            if event["e"] != "store":
                continue
            node, before = event["node"], previous.get(event["node"])
            previous[node] = event
            if _shows(event, update.argument):
                # A number that was there before the update is a version or a counter.
                if position > start and not (before and _shows(before, update.argument)):
                    holders.add(node)
            elif node in holders:
                holders.remove(node)
                if older is None or (_shows(event, older) and not (before and _shows(before, older))):
                    return event
        return None

    def find_decrease(self) -> tuple[str, int, int] | None:
        """Return a node that replaced a stored sum of additions with a smaller one, and both sums."""
        amounts = [operation.argument for operation in self.history.values() if operation.argument]
        if len(amounts) > MAX_ADDITIONS:
            return None
        sums = {0}
        for amount in amounts:
            sums |= {total + amount for total in sums}
        latest: dict[tuple[str, ...], int] = {}
        for event in self._select("store"):
            for path, number in _list_numbers(event["storage"], (event["node"],)):
                if 0 < number < latest.get(path, 0) and {number, latest[path]} <= sums:
                    return event["node"], latest[path], number
                latest[path] = number
        return None

    def find_silent_nodes(self, steps: float) -> list[str]:
        """Return the nodes that no other node sent a message to in the last `steps` steps."""
        nodes = self._events[0]["nodes"]
        start = self._events[-1]["t"] - steps
        reached = {
            event["to"]
            for event in self._select("send")
            if event["t"] >= start and event["from"] in nodes and event["from"] != event["to"]
        }
        return [node for node in nodes if node not in reached]

    def find_missing_update(self, client: type[ConvergingClient], *, by_value: bool) -> MissingUpdate | None:
        """Return the first update that some nodes have at the end of the run and another lacks.

        Args:
            by_value: Whether an update can be recognized in a message by its argument.
        """
        states = self._collect_final_states()
        updates = [operation for operation in self.history.values() if operation.kind != "read"]
        for count, update in enumerate(updates, 1):
            required = [update] if by_value else updates[:count]
            holders = {node for node, state in states.items() if client.includes(state, required)}
            if holders and (lacking := states.keys() - holders):
                return self._trace_update(update, min(lacking), holders, by_value=by_value)
        return None

    def _collect_final_states(self) -> dict[str, Any]:
        world = run.create_world(self.settings, self._algorithm, None)
        try:
            with detect_stall(world.loop.progress):
                world.start()
                world.run_until(self.settings.steps)
                world.settle(self.settings.settle)
                return run.collect_states(world)
        finally:
            world.close()

    def _trace_update(
        self, update: Operation, node: str, holders: set[str], *, by_value: bool
    ) -> MissingUpdate:
        later = self._events[self._find_position("invoke", update) :]
        nodes = self._events[0]["nodes"]
        sent = [e for e in later if e["e"] == "send" and e["from"] in holders and e["to"] in nodes]
        # A solution may encode values, and the trace abbreviates long messages. Any message then counts.
        carriers = [e for e in sent if by_value and _contains(e["text"], update.argument)]
        if not carriers or any("…" in event["text"] for event in sent):
            carriers = sent
        attempts = [event for event in carriers if event["to"] == node]
        received = {event["id"] for event in later if event["e"] == "receive"}
        received |= {e["of"] for e in later if e["e"] == "duplicate" and e["id"] in received}
        requests = {event["id"] for event in carriers if event["kind"] == Kind.REQUEST.value}
        responses = [e for e in sent if e["kind"] == Kind.ANSWER.value and e["cause"] in requests]
        last = attempts[-1]["t"] if attempts else update.called
        restarts = (e for e in self._select("restart") if e["t"] >= last and e["node"] in holders)
        return MissingUpdate(
            update,
            node,
            attempts,
            is_received=any(event["id"] in received for event in attempts),
            responders=sorted({e["from"] for e in responses if e["id"] in received and e["from"] != e["to"]}),
            restart=next(restarts, None),
            silence=self._events[-1]["t"] - last,
        )

    def find_race(self) -> StaleAccess | None:
        """Return a use of a variable that changed during an `await`, if the run passes without that race."""
        tracker = AccessTracker(self._algorithm)
        tracked = self._simulate(self.settings, replace(self._algorithm, node=tracker.node_class))
        if tracked.history != self.history or tracked.errors:  # The tracking itself has changed the run.
            return None
        suspects: dict[object, StaleAccess] = {}
        for access in sorted(tracker.accesses, key=lambda access: not access.is_write):
            suspects.setdefault(access.variable, access)
        for access in list(suspects.values())[:MAX_SUSPECTS]:
            if self._passes_with(AccessTracker(self._algorithm, access.variable).node_class):
                return access
        methods = {access.method for access in tracker.accesses}
        if methods and self._passes_with(serialize_methods(self._algorithm.node, methods)):
            return next(iter(suspects.values()))
        return None

    def _passes_with(self, node: type[Node]) -> bool:
        """Whether the run passes with another node class, and not because fewer operations complete."""
        outcome = self._simulate(self.settings, replace(self._algorithm, node=node))
        return _has_no_violation(outcome) and _count_completed(outcome.history) >= _count_completed(
            self.history
        )

    def find_lost_attributes(self) -> list[str]:
        """Return the attributes that restarts reset, if the run passes once they keep their values."""
        if next(self._select("restart"), None) is None:
            return []
        latest: dict[str, Node] = {}
        lost: dict[str, None] = {}

        class Restoring(self._algorithm.node):  # type: ignore[name-defined,misc]
            def __init__(self, surroundings: Surroundings) -> None:
                super().__init__(surroundings)
                builtin = vars(Node(surroundings))
                for name, value in vars(latest.get(self.id, self)).items():
                    if name in builtin or callable(value) or isinstance(value, SYNCHRONIZATION_TYPES):
                        continue
                    if format_value(value) != format_value(vars(self).get(name)):
                        lost[name] = None
                        setattr(self, name, value)
                latest[self.id] = self

        return list(lost) if self._passes(self.settings, replace(self._algorithm, node=Restoring)) else []

    def depends_on_zero(self) -> bool:
        """Whether the run passes with another value in place of 0."""
        clients = list(parse_script(self.settings.script).values()) if self.settings.script else []
        if all(step.value for steps in clients for step in steps):
            return False
        # Shifting the values keeps their order, in case the solution compares them.
        shifted = [
            [step._replace(value=step.value + (step.value >= 0)) for step in steps] for steps in clients
        ]
        return self._passes(replace(self.settings, script=format_script(shifted)), self._algorithm)

    def depends_on_clocks(self) -> bool:
        """Whether the run passes if `Node.now` shows the same time at all nodes."""
        if next(self._select("skew"), None) is None:
            return False

        class Synchronized(self._algorithm.node):  # type: ignore[name-defined,misc]
            def now(self) -> float:
                return asyncio.get_running_loop().time()

        return self._passes(self.settings, replace(self._algorithm, node=Synchronized))

    def _passes(self, settings: Settings, algorithm: Algorithm) -> bool:
        return _has_no_violation(self._simulate(settings, algorithm))

    @staticmethod
    def _simulate(settings: Settings, algorithm: Algorithm) -> run.SimulationOutcome:
        return run.simulate(settings, algorithm=algorithm, record=False, explain=False)


def _has_no_violation(outcome: run.SimulationOutcome) -> bool:
    """Whether some operations have completed, and the check has found nothing wrong with them."""
    if outcome.verdict.is_empty:
        return _count_completed(outcome.history) > 0
    return bool(outcome.verdict.holds)


def _count_completed(history: dict[int, Operation]) -> int:
    return sum(operation.completed for operation in history.values())


def _shows(store: TraceEvent, value: Any) -> bool:
    """Whether a node's storage contains an integer. Storage that the trace abbreviates may contain any."""
    text = str(store["storage"])
    return "…" in text or _contains(text, value)


def _contains(text: str, value: Any) -> bool:
    return str(value) in re.findall(r"(?<![\w.])-?\d+(?![\w.])", text)


def _list_numbers(value: Any, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], int]]:
    """Yield the integers in nested dictionaries, each with the keys that lead to it."""
    if type(value) is int:
        yield path, value
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from _list_numbers(item, (*path, key))
