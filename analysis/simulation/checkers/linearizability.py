"""Linearizability checker: each operation must take effect at one instant between its call and its return.

The algorithm is that of Wing and Gong ("Testing and Verifying Concurrent Objects", Journal of Parallel and
Distributed Computing 17, 1993), with Lowe's just-in-time linearization ("Testing for Linearizability",
Concurrency and Computation: Practice and Experience 29(4), 2017). It processes calls and returns in time
order and keeps every configuration that is consistent with them. A configuration is a model state plus the
pending operations that have taken effect. An operation is linearized only when its return requires it.
Configurations are kept in a set, so each is explored once.

Two reductions limit the number of configurations without affecting the verdict:

- A read takes effect as soon as a configuration allows its result, because it does not change the state.
- An overwriting update, such as a register write, hides all pending overwriting updates, since each may have
  taken effect just before it. These count as settled but may still take effect later. An overwriting update
  is applied early only if a pending read or the result of another update requires it.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any

from analysis.simulation.checkers.history import HOLDS, Operation, Specification, Verdict, split_by_key
from analysis.simulation.checkers.models import Register
from analysis.simulation.checkers.register_reads import explain_read

DEFAULT_SPECIFICATION = Register()

MAX_CONFIGURATIONS = 200_000
"""Maximum number of candidate states (configurations) to track at once. The check aborts beyond this number,
because it would take hours.
"""


_Configuration = tuple[int, int, Any]
"""One candidate state of the search: a bit mask of the pending operations that may count as linearized, a bit
mask of the updates that were actually applied, and the model state.
"""


class TooManyConfigurationsError(Exception):
    """The history has too many concurrent updates of one object to be checked."""


def check(history: Iterable[Operation], specification: Specification = DEFAULT_SPECIFICATION) -> Verdict:
    """Check that a history is linearizable.

    Args:
        history: Operations in any order. Each key is checked separately.
        specification: The model of each object. The default is a register that initially holds None.

    Returns:
        The verdict. Unless `explain_read` finds a simpler explanation, a violation lists the operation that
        cannot be linearized, the operations concurrent with it, and the last updates before it.

    Raises:
        TooManyConfigurationsError: The check would take too long.
    """
    for part in split_by_key(history):
        verdict = _LinearizabilitySearch(part, specification).run()
        if not verdict:
            return verdict
    return HOLDS


def events(history: Sequence[Operation]) -> list[tuple[float, int, int]]:
    """Return the calls and returns in time order, as (time, 0 for a call or 1 for a return, operation index).

    At equal times, calls come first, so operations whose intervals only touch are concurrent.
    """
    timeline = [(operation.called, 0, index) for index, operation in enumerate(history)]
    timeline += [
        (operation.returned, 1, index) for index, operation in enumerate(history) if operation.completed
    ]
    timeline.sort()
    return timeline


class _LinearizabilitySearch:
    """Searches for a valid linearization of the operations on one object."""

    def __init__(self, history: Sequence[Operation], specification: Specification) -> None:
        self._history = history
        self._specification = specification
        self._apply = specification.apply
        self._reads = [specification.is_read(operation) for operation in history]
        self._overwrites = [specification.overwrites(operation) for operation in history]
        self._open_bits: dict[int, int] = {}
        """Maps the history index of each pending operation to its bit in the configuration masks."""
        self._free_bits: list[int] = []
        self._bit_count = 0
        self._configurations: set[_Configuration] = {(0, 0, specification.initial)}
        self._last_updates: deque[int] = deque(maxlen=2)

    def run(self) -> Verdict:
        for _, is_return, index in events(self._history):
            if not is_return:
                self._on_call(index)
            elif not self._on_return(index):
                return self._describe_violation(index)
        return HOLDS

    def _on_call(self, index: int) -> None:
        operation = self._history[index]
        if self._reads[index] and not operation.completed:
            return  # An incomplete read constrains nothing.
        if self._free_bits:
            bit = self._free_bits.pop()
        else:
            bit = 1 << self._bit_count
            self._bit_count += 1
        self._open_bits[index] = bit
        if self._reads[index]:
            apply = self._apply
            self._configurations = {
                (settled | bit, applied, state) if apply(state, operation)[0] else (settled, applied, state)
                for settled, applied, state in self._configurations
            }

    def _on_return(self, index: int) -> bool:
        """Handle an operation's return: keep only the configurations in which the operation can have taken
        effect.

        Return whether any configuration remains.
        """
        bit = self._open_bits[index]
        is_read = self._reads[index]
        survivors = {configuration for configuration in self._configurations if configuration[0] & bit}
        # An update that is settled only because it was hidden may also be applied now.
        frontier = [
            configuration
            for configuration in self._configurations
            if not configuration[0] & bit or not (is_read or configuration[1] & bit)
        ]
        if frontier:
            self._settle(frontier, index, survivors)
        del self._open_bits[index]
        self._free_bits.append(bit)
        if not survivors:
            return False
        mask = ~bit
        self._configurations = {
            (settled & mask, applied & mask, state) for settled, applied, state in survivors
        }
        if not is_read:
            self._last_updates.append(index)
        return True

    def _settle(self, frontier: list[_Configuration], index: int, survivors: set[_Configuration]) -> None:
        """Apply pending updates to the `frontier` configurations until operation `index` has taken effect.

        Every order that can affect a result is tried. The configurations that succeed are added to
        `survivors`.
        """
        apply = self._apply
        goal = self._open_bits[index]
        is_read = self._reads[index]
        reads = [(self._history[i], bit) for i, bit in self._open_bits.items() if self._reads[i]]
        updates = [
            (self._history[i], bit, self._overwrites[i])
            for i, bit in self._open_bits.items()
            if not self._reads[i]
        ]
        # An update whose result depends on the state may require any other update to precede it.
        has_dependent_update = not all(overwrites for _, _, overwrites in updates)
        hidden = sum(bit for _, bit, overwrites in updates if overwrites)
        seen = set(frontier)
        while frontier:
            settled, applied, state = frontier.pop()
            for update, bit, overwrites in updates:
                if applied & bit:
                    continue
                is_valid, after = apply(state, update)
                if not is_valid:
                    continue
                now_settled = settled
                for read, read_bit in reads:
                    if not now_settled & read_bit and apply(after, read)[0]:
                        now_settled |= read_bit
                is_useful = now_settled != settled or has_dependent_update
                now_settled |= bit | hidden if overwrites else bit
                configuration = (now_settled, applied | bit, after)
                if now_settled & goal if is_read else configuration[1] & goal:
                    survivors.add(configuration)
                elif is_useful and configuration not in seen:
                    seen.add(configuration)
                    frontier.append(configuration)
            if len(seen) > MAX_CONFIGURATIONS:
                raise TooManyConfigurationsError(
                    f"more than {MAX_CONFIGURATIONS} configurations: too many updates are open at once"
                )

    def _describe_violation(self, index: int) -> Verdict:
        operation = self._history[index]
        if type(self._specification) is Register:
            explained = explain_read(operation, self._history, self._specification.initial)
            if explained is not None:
                return explained
        involved = {index, *self._last_updates, *self._open_bits}
        return Verdict(
            False,
            f"{operation.describe_call()} returned {operation.result!r}, which no order of the "
            "operations explains",
            tuple(sorted((self._history[i] for i in involved), key=lambda entry: entry.called)),
        )
