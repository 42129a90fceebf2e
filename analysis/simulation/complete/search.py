"""Explores every reachable state of a small world breadth first, so that short counterexamples come first.

A global state consists of each party's (node's or client's) state, the observed history, the remaining fault
budget and the in-flight messages. A message may never be delivered, so message loss, partitions and permanent
crashes need no events of their own. Four reductions shrink the state space without hiding a violation:

- Client requests and their responses are delivered immediately. Any delay would only lengthen the operation,
  which makes the check more permissive.
- A response that no code awaits is dropped.
- A state that differs from a visited one only by having fewer messages is pruned.
- If messages may be duplicated, a request that changes no state is handled immediately and stays in flight.
  The search then chooses among its responses.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from analysis.simulation import run, script
from analysis.simulation.algorithm import Algorithm
from analysis.simulation.checkers.history import UNKNOWN, Operation
from analysis.simulation.complete.transition_table import (
    InternedMessage,
    LocalState,
    SearchEvent,
    Transition,
    TransitionTable,
)
from analysis.simulation.ordered_world import STEPS_PER_EVENT, STORAGE_BY_CRASH_KIND
from analysis.simulation.settings import Settings

ALLOWED_FAULT_KINDS = ("timer", "duplicate", *STORAGE_BY_CRASH_KIND)
"""The kinds of faults that an exhaustive search can inject, each a limited number of times per run."""
MAX_WARMUP_EVENTS = 300
"""Maximum number of events in the warm-up phase."""
CODE_EXECUTION_COST = 8
"""Effort charged for an event that runs the algorithm's code. An event with a cached result costs 1."""


@dataclass(eq=False)
class ObservedHistory:
    """The operations that clients have observed. Their times are logical and express only their order."""

    operations: dict[tuple[str, int], Operation] = field(default_factory=dict)
    time: int = 0
    holds: bool = True
    successors: dict[Hashable, "ObservedHistory"] = field(default_factory=dict)


class ExploredEvent(NamedTuple):
    """One step of an explored run: an event and the messages that were sent because of it.

    `is_response_only` marks a request that changed no state and only produced a response.
    """

    event: SearchEvent | None
    sent: list[InternedMessage]
    is_response_only: bool = False


@dataclass(slots=True)
class GlobalState:
    """The state of all nodes, clients and in-flight messages, with the steps that led to it.

    A state must not be modified after it has been added to the search queue.
    """

    parties: dict[str, LocalState]
    history: ObservedHistory
    allowed: tuple[str, ...]
    messages: list[InternedMessage]
    parent: "GlobalState | None" = None
    depth: int = 0
    steps: list[ExploredEvent] = field(default_factory=list)
    has_error: bool = False


class ExhaustiveSearch:
    """Explores every order of events for one scripted workload, looking for a consistency violation.

    Args:
        settings: Must include a script.
        allowed: The fault budget: one entry of `ALLOWED_FAULT_KINDS` per permitted occurrence in a run.
        warmup_seconds: Time to run without clients or delays before the search, for example to elect a
            leader.
    """

    def __init__(
        self,
        settings: Settings,
        algorithm: Algorithm,
        allowed: tuple[str, ...] = (),
        warmup_seconds: float = 0,
    ) -> None:
        self.runs = 0
        """Number of runs that ended or reached a visited state."""
        self.depth = 0
        """The search depth: every run with up to this many events has been explored."""
        self.counterexample: Settings | None = None
        """Settings that reproduce a violation or an error, once one is found."""
        self.histories: dict[Hashable, ObservedHistory] = {}
        self._settings, self._algorithm, self._allowed = settings, algorithm, allowed
        self._warmup_seconds = warmup_seconds
        self._check = run.resolve_check(settings, algorithm)
        self._clients = script.parse_script(settings.script)
        self.transitions = TransitionTable(settings, algorithm)
        self._visited: dict[Hashable, list[int]] = {}
        """The sets of in-flight messages, as bit masks, with which each state has been visited."""
        self._bits: dict[tuple[InternedMessage, int], int] = {}
        self._settled: set[Hashable] = set()
        self._effort = 0
        self._is_exhausted = False
        self._operation_kinds: defaultdict[str, set[str]] = defaultdict(set)
        """The kinds of operations that any run has seen, by event: `called`, `ok` or `failed`."""

    def explore(self) -> Iterator[int]:
        """Search until all states are explored or `counterexample` is set.

        Yield the total effort after each state.
        """
        frontier = deque([self._initial_state()])
        if frontier[0].has_error:
            self.counterexample = self._settings  # A startup error affects every run.
            return
        while frontier:
            state, before = frontier.popleft(), (self.runs, len(frontier))
            self.depth = state.depth
            for party, event, fault in self._enabled_events(state):
                successor = self._successor(state, party, event, fault)
                if successor.has_error or not successor.history.holds or not self._converges(successor):
                    self.counterexample = self._settings_for_path(successor)
                    return
                if self._is_new(successor):
                    frontier.append(successor)
                else:
                    self.runs += 1
            self.runs += before == (self.runs, len(frontier))
            yield self._effort + CODE_EXECUTION_COST * self.transitions.event_count

        self._is_exhausted = True

    @property
    def has_answered_all(self) -> bool:
        """Whether at least one explored run completed every operation of the script."""
        max_completed = max(
            (sum(entry.completed for entry in seen.operations.values()) for seen in self.histories.values()),
            default=0,
        )
        return max_completed >= sum(map(len, self._clients.values()))

    @property
    def missing_success(self) -> str | None:
        """The operations that the check needs but that no explored run has completed, or None."""
        if self._check in ("none", "converges"):
            return None

        kinds = self._operation_kinds
        missing = run.name_missing_success(
            called=kinds["called"],
            completed=kinds["ok"],
            unknown=kinds["called"] - kinds["failed"],
            reads=set(self._algorithm.client.reads),
        )

        # Reads that follow an update complete only in long runs, which the search reaches last.
        if missing or not self._is_exhausted:
            return missing

        later_reads = [
            read
            for seen in self.histories.values()
            for read in run.list_reads_after_update(seen.operations.values(), self._algorithm.client.reads)
        ]
        if later_reads and not any(read.completed for read in later_reads):
            return run.READ_AFTER_UPDATE
        return None

    def _initial_state(self) -> GlobalState:
        """Start all nodes and clients, run them for `warmup_seconds`, and return the resulting state."""
        starts = {
            party: self.transitions.replay_events(party, ())
            for party in (*self.transitions.nodes, *self._clients)
        }
        parties = {party: transition.next_state for party, transition in starts.items()}
        state = GlobalState(parties, ObservedHistory(), self._allowed, [], steps=[ExploredEvent(None, [])])
        for transition in starts.values():
            self._apply(state, transition)
        self._respond_immediately(state)
        for _ in range(MAX_WARMUP_EVENTS if self._warmup_seconds else 0):
            earliest = min(state.parties.values(), key=lambda local: local.due)
            if state.messages:
                state = self._successor(state, state.messages[0].envelope.to, state.messages[0], None)
            elif earliest.timer and earliest.due <= self._warmup_seconds:
                state = self._successor(state, earliest.party, earliest.timer, None)
        return replace(state, depth=0)

    def _enabled_events(self, state: GlobalState) -> Iterator[tuple[str, SearchEvent, str | None]]:
        """Yield each possible next event as (node or client ID, event, fault kind or None)."""
        for message in state.messages:
            local = state.parties[message.envelope.to]
            if not (self._algorithm.hazards.duplicate and self._is_response_only(local, message)):
                yield local.party, message, None
                if "duplicate" in state.allowed and not message.is_response:
                    yield local.party, message, "duplicate"
        for party, local in state.parties.items():
            if local.progress_event:
                yield party, local.progress_event, None
            if local.timer and local.timer != local.progress_event and "timer" in state.allowed:
                yield party, local.timer, "timer"
            if party not in self._clients and party not in self._algorithm.stand_ins:
                yield from (
                    (party, f"{party}:{kind}", kind)
                    for kind in STORAGE_BY_CRASH_KIND
                    if kind in state.allowed
                )

    def _successor(
        self, parent: GlobalState, party: str, event: SearchEvent, fault: str | None
    ) -> GlobalState:
        """Return the state that results from an event."""
        self._effort += 1
        allowed = list(parent.allowed)
        if fault:
            allowed.remove(fault)
        state = GlobalState(dict(parent.parties), parent.history, tuple(allowed), [*parent.messages], parent)
        state.depth, state.has_error, state.steps = (
            parent.depth + 1,
            parent.has_error,
            [ExploredEvent(event, [])],
        )
        if isinstance(event, InternedMessage) and not fault:
            state.messages.remove(event)
        self._apply(state, self.transitions.get_transition(state.parties[party], event))
        self._respond_immediately(state)
        state.messages = [
            message
            for message in state.messages
            if not message.is_response
            or message.envelope.number in state.parties[message.envelope.to].awaited
        ]
        return state

    def _apply(self, state: GlobalState, transition: Transition) -> None:
        """Update `state` with one node's or client's transition.

        Messages to or from a client are delivered at once.
        """
        state.parties[transition.next_state.party] = transition.next_state
        state.has_error |= transition.has_error
        for operation_event in transition.operation_events:
            state.history = state.history.successors.get(operation_event) or self._extend_history(
                state.history, operation_event
            )
        for message in transition.sent:
            to = message.envelope.to
            if to in self._clients or message.envelope.sender in self._clients:
                self._apply(state, self.transitions.get_transition(state.parties[to], message))
            elif to in state.parties:
                state.messages.append(message)
                state.steps[0].sent.append(message)

    def _is_response_only(self, local: LocalState, message: InternedMessage) -> bool:
        after, sent, _, fails = self.transitions.get_transition(local, message)
        return after is local and not fails and (not sent or (len(sent) == 1 and sent[0].is_response))

    def _respond_immediately(self, state: GlobalState) -> None:
        for message in [*state.messages] if self._algorithm.hazards.duplicate else ():
            envelope = message.envelope
            if message.is_response or envelope.number not in state.parties[envelope.sender].awaited:
                continue
            local = state.parties[envelope.to]
            if self._is_response_only(local, message):
                for response in local.transitions[message].sent:
                    if response not in state.messages:
                        state.messages.append(response)
                        state.steps.append(ExploredEvent(message, [response], is_response_only=True))

    def _is_new(self, state: GlobalState) -> bool:
        """Return whether a state still needs exploring, and if so record it as visited.

        A state needs no exploring if an otherwise equal state was visited with the same in-flight messages or
        more.
        """
        message_mask = 0
        for message in state.messages:
            copy = 0
            while message_mask & (bit := 1 << self._bits.setdefault((message, copy), len(self._bits))):
                copy += 1
            message_mask |= bit
        visited = self._visited.setdefault((state.history, state.allowed, *state.parties.values()), [])
        self._effort += len(visited) // 100
        if any(message_mask & mask == message_mask for mask in visited):
            return False
        visited.append(message_mask)
        return True

    # Checks

    def _extend_history(
        self, parent: ObservedHistory, operation_event: tuple[str, int, Operation]
    ) -> ObservedHistory:
        """Append a call or return to the history `parent`. Check the new history and return it."""
        kind, number, operation = operation_event
        self._operation_kinds[kind].add(operation.kind)
        operations, name, time = dict(parent.operations), (operation.client, number), parent.time + 1
        if kind == "called":
            operations[name] = replace(operation, called=time, returned=UNKNOWN)
        elif kind == "ok":
            operations[name] = replace(operation, called=operations[name].called, returned=time)
        elif kind == "failed":
            del operations[name]
        key = frozenset(
            (
                name,
                replace(entry, called=0, returned=entry.completed),
                frozenset(other for other in operations if operations[other].returned < entry.called),
            )
            for name, entry in operations.items()
        )
        if key not in self.histories:
            verdict = self._algorithm.client.judge(self._check, list(operations.values()))
            self.histories[key] = ObservedHistory(operations, time, verdict.holds)
        parent.successors[operation_event] = self.histories[key]
        return self.histories[key]

    def _converges(self, state: GlobalState) -> bool:
        """Whether the nodes converge if the run ends here and all in-flight messages are lost."""
        if self._check != "converges" or (key := (state.history, *state.parties.values())) in self._settled:
            return True
        self._settled.add(key)
        settings = self._settings_for_path(state)
        outcome = run.simulate(settings, algorithm=self._algorithm, record=False, explain=False)
        self._effort += CODE_EXECUTION_COST * settings.steps // STEPS_PER_EVENT + outcome.messages
        return outcome.verdict.holds is True

    def _settings_for_path(self, last: GlobalState) -> Settings:
        """Return settings whose `order` replays the events that led to `last`.

        Requests that only produced a response that was never delivered are left out.
        """
        needed: list[ExploredEvent] = []
        delivered: set[SearchEvent | None] = set()
        state: GlobalState | None = last
        while state is not None:
            for step in reversed(state.steps):
                if not step.is_response_only or step.sent[0] in delivered:
                    needed.append(step)
                    delivered.add(step.event)
            state = state.parent
        order: list[str] = []
        counts: Counter[str] = Counter()
        names: defaultdict[InternedMessage, list[str]] = defaultdict(list)
        for event, sent, _ in reversed(needed):
            if isinstance(event, InternedMessage):
                order.append(next((name for name in names[event] if name not in order), names[event][0]))
            elif event is not None:
                order.append(event)
            for message in sent:
                link = f"{message.envelope.sender}-{message.envelope.to}"
                counts[link] += 1
                names[message].append(f"{link}.{counts[link]}")
        loss = float(self._check == "converges" and self._algorithm.hazards.loss)
        return replace(
            self._settings, order=",".join(order), steps=STEPS_PER_EVENT * (len(order) + 1), loss=loss
        )
