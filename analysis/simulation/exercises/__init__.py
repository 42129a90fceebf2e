"""Graded exercises of increasing difficulty. `ladder.toml` defines their tasks.

The modules, in reading order:

- `nodes`: base classes for solutions.
- `clients`: the workload and the correctness check of each exercise.
- `availability`: decides which requests must succeed or be refused.
- `worlds`: generates the worlds in which a solution is graded.
- `cost`: measures messages per operation and the time to converge.
- `evidence`: collects facts about a failing run.
- `stale_state`: finds variables that change while a method awaits.
- `guesses`: guesses the cause of a violation.
- `task`: formats a task, its rules and its start file.
"""

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from importlib.resources import files

from analysis.simulation.algorithm import Algorithm, AlgorithmError
from analysis.simulation.clients import Client
from analysis.simulation.exercises import clients, nodes
from analysis.simulation.exercises.availability import Need
from analysis.simulation.faults import NO_DRAWS
from analysis.simulation.hazards import NETWORK_AND_CRASHES, Hazards
from analysis.simulation.settings import Settings

NO_HAZARDS = Hazards(loss=False, duplicate=False, reorder=False, draws=NO_DRAWS)


@dataclass(frozen=True)
class Exercise:
    """An exercise from `ladder.toml`.

    Args:
        why: Why the exercise matters.
        text: The requirements.
        hints: Increasingly specific hints.
        base: Name of the base class for solutions.
        solution: Path of the reference solution, relative to the simulator package.
        needs: The operations, each with the nodes that it may depend on (`availability.Need`).
        long_run: Number of operations in the longest run.
        start: Starter code, or empty to continue from the student's previous solution.
        options: The options with which the web page opens the exercise.
        client: Name of the client class, or empty to use that of the base class.
        faults: Whether node and network faults are injected.
        must_refuse: Whether an operation must be refused if the nodes that it needs are unreachable.
        effort: Factor for the number of random runs. An exercise with few behaviors needs fewer.
        budget: Limits on the `messages` and `seconds` of `cost.Cost`, or None for no limits.
    """

    why: str
    text: str
    hints: Sequence[str]
    base: str
    solution: str
    needs: Mapping[str, str]
    long_run: int
    start: str = ""
    options: str = ""
    client: str = ""
    faults: bool = True
    must_refuse: bool = False
    max_nodes: int = 7
    max_clients: int = 4
    effort: float = 1.0
    budget: Mapping[str, float] | None = None

    @property
    def client_class(self) -> type[Client]:
        """The class that calls the operations and checks their results."""
        found: type[Client] = (
            getattr(clients, self.client) if self.client else getattr(nodes, self.base).client
        )
        return found

    @property
    def update(self) -> str:
        """Name of the operation that changes the state."""
        return next(kind for kind in self.needs if kind != "read")

    @property
    def converges(self) -> bool:
        """Whether the nodes only have to agree in the end."""
        return self.client_class.check == "converges"

    @property
    def is_local(self) -> bool:
        """Whether no operation may depend on another node."""
        return set(map(Need, self.needs.values())) == {Need.ITSELF}

    @property
    def has_sequencer(self) -> bool:
        """Whether updates may depend on n1."""
        return Need(self.needs[self.update]) is Need.MAJORITY_WITH_N1

    @property
    def has_distinct_values(self) -> bool:
        """Whether no two updates have the same argument."""
        return self.client_class is not clients.CounterClient

    def accepts(self, algorithm: Algorithm) -> bool:
        """Whether an algorithm has endpoints for all client messages of this exercise."""
        return set(getattr(nodes, self.base).endpoints) <= set(algorithm.node.endpoints)


@cache
def load_exercises() -> dict[str, Exercise]:
    """Return the exercises by name, in course order."""
    tables = tomllib.loads((files(__name__) / "ladder.toml").read_text(encoding="utf-8"))
    return {name: Exercise(**table) for name, table in tables.items()}


def apply_exercise(settings: Settings, algorithm: Algorithm) -> Algorithm:
    """Return the algorithm with the client class and fault model of the exercise that `settings` selects.

    Without an exercise, the algorithm is returned unchanged.

    Raises:
        AlgorithmError: The algorithm does not implement the exercise's endpoints.
    """
    if not settings.exercise:
        return algorithm
    exercise = load_exercises()[settings.exercise]
    if not exercise.accepts(algorithm):
        raise AlgorithmError(f"the exercise {settings.exercise} wants a subclass of {exercise.base}")
    hazards = NETWORK_AND_CRASHES if exercise.faults else NO_HAZARDS
    return replace(
        algorithm, client=exercise.client_class, companions={}, arrange=None, stand_ins={}, hazards=hazards
    )
