"""Fault definitions: crashes, pauses, partitions, slow links and clock skew.

Each fault is an immutable value with a text form such as `n1@100:200`, so a fault schedule can be given on
the command line, generated from a seed (`draw_faults`) and shrunk. All times are in steps.
"""

import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import ClassVar

from analysis.simulation.delays import format_number


class Storage(Enum):
    """Whether a node's storage survives a crash."""

    KEPT = "kept"
    LOST = "lost"


@dataclass(frozen=True, slots=True)
class CrashFault:
    """A fault that crashes a node at step `at` and restarts it at step `until` (never if None)."""

    option: ClassVar[str] = "--crash"
    node: str
    at: float
    until: float | None = None
    storage: Storage = Storage.KEPT

    def __str__(self) -> str:
        lost = ":lost" if self.storage is Storage.LOST else ""
        return f"{self.node}{_format_times(self.at, self.until)}{lost}"


@dataclass(frozen=True, slots=True)
class PauseFault:
    """A fault that suspends a node from step `at` to step `until`, deferring its messages and timers."""

    option: ClassVar[str] = "--pause"
    node: str
    at: float
    until: float | None = None

    def __str__(self) -> str:
        return f"{self.node}{_format_times(self.at, self.until)}"


@dataclass(frozen=True, slots=True)
class PartitionFault:
    """A fault that blocks messages between groups of nodes.

    IDs in no group, usually clients, can reach everyone.

    The partition starts at step `at` and replaces any earlier one. It heals at step `until`, or never if
    `until` is None.
    """

    option: ClassVar[str] = "--partition"
    groups: tuple[tuple[str, ...], ...]
    at: float
    until: float | None = None

    def __str__(self) -> str:
        return "/".join(",".join(group) for group in self.groups) + _format_times(self.at, self.until)


@dataclass(frozen=True, slots=True)
class SlowLinkFault:
    """A fault that multiplies the delay of messages from `sender` to `to` by `factor`.

    It lasts from step `at` to step `until`, or forever if `until` is None.
    """

    option: ClassVar[str] = "--slow"
    sender: str
    to: str
    at: float
    until: float | None
    factor: float

    def __str__(self) -> str:
        return f"{self.sender},{self.to}{_format_times(self.at, self.until)}x{format_number(self.factor)}"


@dataclass(frozen=True, slots=True)
class ClockSkewFault:
    """A fault that changes the rate of a node's clock at step `at`.

    Args:
        factor: Clock seconds per simulated second.
        offset: Steps by which the clock jumps forward.
    """

    option: ClassVar[str] = "--skew"
    node: str
    at: float
    factor: float
    offset: float = 0.0

    def __str__(self) -> str:
        offset = f"+{format_number(self.offset)}" if self.offset else ""
        return f"{self.node}@{format_number(self.at)}x{format_number(self.factor)}{offset}"


Fault = CrashFault | PauseFault | PartitionFault | SlowLinkFault | ClockSkewFault


@dataclass(frozen=True, slots=True)
class Draws:
    """The number of random faults of each kind to generate.

    Args:
        slows: Number of slow links.
        storage: Whether storage survives the crashes.
        apart: Minimum steps from a restart to the next crash, or None to let several nodes be down at once.
    """

    crashes: int = 0
    pauses: int = 0
    partitions: int = 0
    slows: int = 0
    skews: int = 0
    storage: Storage = Storage.KEPT
    apart: float | None = None


NO_DRAWS = Draws()


def draw_faults(seed: int, nodes: Sequence[str], steps: int, draws: Draws) -> tuple[Fault, ...]:
    """Generate random faults from a seed, sorted by start time.

    The faults affect `nodes` and are spread over a run that is `steps` long. Clock skew is permanent, and
    every other fault lasts less than 400 steps.
    """
    rng = random.Random(f"faults {seed}")

    def draw_interval() -> tuple[float, float]:
        at = rng.randrange(max(steps * 9 // 10, 1))
        return float(at), float(at + rng.randrange(20, 400))

    faults: list[Fault] = []
    crashes = [CrashFault(rng.choice(nodes), *draw_interval(), draws.storage) for _ in range(draws.crashes)]
    faults += crashes if draws.apart is None else _space_out_crashes(crashes, draws.apart)
    faults += [PauseFault(rng.choice(nodes), *draw_interval()) for _ in range(draws.pauses)]
    if len(nodes) > 1:
        faults += [
            PartitionFault(_draw_groups(rng, nodes), *draw_interval()) for _ in range(draws.partitions)
        ]
        for _ in range(draws.slows):
            sender, to = rng.sample(nodes, 2)
            faults.append(SlowLinkFault(sender, to, *draw_interval(), float(rng.randrange(2, 20))))
    faults += [
        ClockSkewFault(rng.choice(nodes), draw_interval()[0], rng.randrange(50, 200) / 100)
        for _ in range(draws.skews)
    ]
    return tuple(sorted(faults, key=lambda fault: fault.at))


def _space_out_crashes(crashes: Sequence[CrashFault], apart: float) -> list[CrashFault]:
    """Delay crashes so that each occurs at least `apart` steps after the previous restart."""
    spaced: list[CrashFault] = []
    earliest = 0.0
    for crash in sorted(crashes, key=lambda fault: fault.at):
        assert crash.until is not None  # noqa: S101 - for the type checker
        shift = max(earliest - crash.at, 0.0)
        spaced.append(replace(crash, at=crash.at + shift, until=crash.until + shift))
        earliest = crash.until + shift + apart
    return spaced


def _draw_groups(rng: random.Random, nodes: Sequence[str]) -> tuple[tuple[str, ...], ...]:
    """Split the nodes at random into two non-empty groups."""
    order = list(nodes)
    rng.shuffle(order)
    cut = rng.randrange(1, len(order))
    first = set(order[:cut])
    return (
        tuple(node for node in nodes if node in first),
        tuple(node for node in nodes if node not in first),
    )


# Parsing and formatting


def _format_times(at: float, until: float | None) -> str:
    return f"@{format_number(at)}" + ("" if until is None else f":{format_number(until)}")


def _parse_number(text: str) -> float:
    number = float(text)
    if not (math.isfinite(number) and 0 <= number <= 1e9):
        raise ValueError(text)
    return number


def _parse_times(text: str) -> tuple[float, float | None]:
    first, _, second = text.partition(":")
    at, until = _parse_number(first), _parse_number(second) if second else None
    if until is not None and until <= at:
        raise ValueError("the end must be later than the start")
    return at, until


def _parse_crash(text: str) -> CrashFault:
    node, _, rest = text.partition("@")
    times, lost, trailing = rest.partition(":lost")
    if trailing:
        raise ValueError(text)
    return CrashFault(node, *_parse_times(times), Storage.LOST if lost else Storage.KEPT)


def _parse_pause(text: str) -> PauseFault:
    node, _, rest = text.partition("@")
    return PauseFault(node, *_parse_times(rest))


def _parse_partition(text: str) -> PartitionFault:
    names, _, rest = text.partition("@")
    groups = tuple(tuple(group.split(",")) for group in names.split("/"))
    all_names = [name for group in groups for name in group]
    if len(groups) < 2 or len(set(all_names)) < len(all_names) or "" in all_names:
        raise ValueError("a partition has two groups or more, and a node is in one of them")
    return PartitionFault(groups, *_parse_times(rest))


def _parse_slow(text: str) -> SlowLinkFault:
    names, _, rest = text.partition("@")
    sender, _, to = names.partition(",")
    times, _, factor = rest.partition("x")
    if not to or sender == to:
        raise ValueError("a link has two ends")
    return SlowLinkFault(sender, to, *_parse_times(times), _parse_number(factor))


def _parse_skew(text: str) -> ClockSkewFault:
    node, _, rest = text.partition("@")
    at, _, speed = rest.partition("x")
    factor, _, offset = speed.partition("+")
    if not 0.01 <= _parse_number(factor) <= 100:
        raise ValueError("the factor must be between 0.01 and 100")
    return ClockSkewFault(
        node, _parse_number(at), _parse_number(factor), _parse_number(offset) if offset else 0.0
    )


FAULT_SYNTAX: dict[str, tuple[Callable[[str], Fault], str]] = {
    "crash": (_parse_crash, "n1@100 (for ever), n1@100:200 (restarts at 200) or n1@100:200:lost"),
    "pause": (_parse_pause, "n1@100:200"),
    "partition": (_parse_partition, "n1,n2/n3,n4,n5@100:300"),
    "slow": (_parse_slow, "n1,n2@100:300x10 (from n1 to n2, ten times slower)"),
    "skew": (_parse_skew, "n1@0x1.1 or n1@0x1.1+50 (a tenth faster, 50 steps ahead)"),
}
"""The parser and the syntax help for each fault kind."""


def parse_fault(kind: str, text: str) -> Fault:
    """Parse the text form of a fault. `kind` is a key of `FAULT_SYNTAX`.

    Raises:
        ValueError: The text is not a valid fault of that kind.
    """
    parser, syntax = FAULT_SYNTAX[kind]
    try:
        fault = parser(text)
        if isinstance(fault, CrashFault | PauseFault | ClockSkewFault) and not fault.node:
            raise ValueError("the node is missing")
    except ValueError as error:
        hint = f"{error}; " if " " in str(error) and "could not" not in str(error) else ""
        raise ValueError(f"{text!r} is not a valid {kind}: {hint}write {syntax}") from None
    return fault


def affected_ids(fault: Fault) -> tuple[str, ...]:
    """Return the IDs of the nodes and clients that a fault refers to."""
    if isinstance(fault, PartitionFault):
        return tuple(name for group in fault.groups for name in group)
    return (fault.sender, fault.to) if isinstance(fault, SlowLinkFault) else (fault.node,)
