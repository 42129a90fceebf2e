"""The settings of one run. Identical settings produce a byte-identical trace."""

from dataclasses import dataclass
from enum import Enum
from typing import Any

from analysis.simulation.delays import DelayDistribution, DistributionKind
from analysis.simulation.faults import NO_DRAWS, Draws, Fault

DEFAULT_DELAY = DelayDistribution(DistributionKind.UNIFORM, 1, 10)
DEFAULT_PAUSE = DelayDistribution(DistributionKind.UNIFORM, 0, 20)

STEPS_PER_SECOND = 100
"""Steps per second of a node's clock. With delays of 1 to 10 steps, a round trip averages 0.11 s."""


class Role(Enum):
    """Whether a client reads, writes or does both."""

    BOTH = "both"
    READER = "reader"
    WRITER = "writer"


@dataclass(frozen=True)
class Settings:
    """The settings of one run.

    Args:
        algorithm: Name of a built-in algorithm, or path of a file with a `Node` subclass.
        nodes: Number of nodes.
        clients: Number of clients.
        steps: Duration of the workload.
        seed: Seed for all randomness.
        delay: Distribution of message delays.
        loss: Fraction of messages that are lost.
        duplicate: Fraction of messages between nodes that arrive twice.
        reorder: Fraction of messages that are delayed up to ten times as long.
        late: Fraction of bursts in which most messages are held back. A burst is what a node sends at one
            instant, such as a request to all nodes.
        lateness: Maximum steps for which a message is held back.
        late_alike: Whether equal requests count as one burst, whoever sends them and whenever. An update
            then stays away from some nodes even if it is repeated or passed on.
        late_one_way: Whether only one-way messages are held back, so that no request times out.
        stable_from: Step from which no message is lost, duplicated or late, or None.
        client_delay: Fixed delay of messages to and from clients, which are then never lost or late. With
            None, they are treated like other messages.
        ordered: Whether each link delivers in FIFO order.
        faults: The explicit fault schedule.
        draws: Additional faults to generate from the seed.
        check: Name of the check, or None for the algorithm's default (`linearizable` unless it sets one).
        roles: Client roles, assigned cyclically.
        pause: A client's think time between operations, in steps.
        patience: A client's request timeout, in steps.
        operations: Maximum number of operations per client, or None for no limit.
        settle: Steps to run without clients or faults before `converges` compares the nodes.
        script: Each client's operations (see `script`), or empty for random operations.
        order: The order of all events (see `ordered_world`), or empty to let delays determine it.
        answered: Whether every operation must succeed. In an exercise, whether the responses that its task
            requires are checked.
        exercise: Name of the exercise whose clients to use, or None to use the algorithm's.
    """

    algorithm: str
    nodes: int = 5
    clients: int = 3
    steps: int = 2000
    seed: int = 1
    delay: DelayDistribution = DEFAULT_DELAY
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    ordered: bool = False
    faults: tuple[Fault, ...] = ()
    draws: Draws = NO_DRAWS
    check: str | None = None
    roles: tuple[Role, ...] = (Role.BOTH,)
    pause: DelayDistribution = DEFAULT_PAUSE
    patience: float = 200.0
    operations: int | None = None
    settle: int = 1000
    script: str = ""
    order: str = ""
    answered: bool = False
    exercise: str | None = None
    late: float = 0.0
    lateness: float = 300.0
    late_alike: bool = False
    stable_from: float | None = None
    client_delay: float | None = None
    late_one_way: bool = False

    def describe(self) -> dict[str, Any]:
        """Return the settings as JSON values for the trace header."""
        return {
            "steps": self.steps,
            "delay": str(self.delay),
            "loss": self.loss,
            "duplicate": self.duplicate,
            "reorder": self.reorder,
            "ordered": self.ordered,
            "roles": [role.value for role in self.roles],
            "pause": str(self.pause),
            "patience": self.patience,
            "operations": self.operations,
        }
