"""Draws the operations, values and faults that all random worlds consist of."""

import random
from collections.abc import Sequence
from dataclasses import replace
from itertools import count

from analysis.simulation.delays import parse_delay
from analysis.simulation.exercises import load_exercises
from analysis.simulation.exercises.availability import RESPONSE_STEPS
from analysis.simulation.faults import (
    ClockSkewFault,
    CrashFault,
    Fault,
    PartitionFault,
    PauseFault,
    SlowLinkFault,
)
from analysis.simulation.script import ScriptStep, format_script
from analysis.simulation.settings import STEPS_PER_SECOND, Settings

CLIENT_DELAY_STEPS = 0.1
"""Delay between clients and nodes. A longer one would only lengthen operations, which hides violations."""
SETTLE_STEPS = 20 * STEPS_PER_SECOND
"""Time that the nodes of a converging exercise get to converge."""
FIRST_SERIES_VALUE = 300
"""The first of the consecutive values of long series. It exceeds those of single updates."""


def base_settings(name: str, file: str, nodes: int) -> Settings:
    """Return the settings that all worlds of an exercise start from."""
    settings = Settings(file, nodes, exercise=name)
    return replace(settings, settle=SETTLE_STEPS) if load_exercises()[name].converges else settings


def with_script(settings: Settings, clients: Sequence[Sequence[ScriptStep]]) -> Settings:
    script = format_script(clients)
    return replace(settings, script=script, clients=script.count("/") + 1)


def limit_request_delays(settings: Settings) -> Settings:
    """Shorten the delays of a world whose task promises that requests to running nodes do not time out.

    A message then takes at most six steps, so a request that passes through all nodes in turn is in time.
    """
    if max(settings.delay.first, settings.delay.second) > 3:
        settings = replace(settings, delay=parse_delay("1:3"))
    return replace(settings, lateness=4.0) if settings.late and not settings.late_one_way else settings


class WorldDrawer:
    """Draws the parts of one random world."""

    def __init__(self, name: str, file: str, sizes: Sequence[int], seed: int, family: str) -> None:
        self.exercise = load_exercises()[name]
        self.rng = random.Random(f"{family} {sizes} {seed}")
        self.nodes = [f"n{number}" for number in range(1, sizes[(seed - 1) % len(sizes)] + 1)]
        self.settings = replace(
            base_settings(name, file, len(self.nodes)),
            seed=seed,
            client_delay=CLIENT_DELAY_STEPS,
            patience=float(RESPONSE_STEPS),
        )
        self._amounts: Sequence[int] = (1, 1, 2, 3, 50, 1000)
        self._series_values = count(FIRST_SERIES_VALUE if self.exercise.has_distinct_values else 1)
        self._values = self.rng.sample(range(self.rng.choice((64, 200))), 64)
        if self.chance(0.3) and 0 in self._values:
            self._values.remove(0)
            self._values.insert(len(self._values) - self.rng.randrange(3), 0)

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def draw_clients(self) -> int:
        return min(self.rng.choice((1, 2, 2, 3, 3, 4)), self.exercise.max_clients)

    def draw_step(self, node: str, *, is_read: bool, at: int = 0) -> ScriptStep:
        if is_read and "read" in self.exercise.needs:
            return ScriptStep(node, "read", 0, at)
        if self.exercise.has_distinct_values:
            value = self._values.pop() if self._values else next(self._series_values)
            return ScriptStep(node, self.exercise.update, value, at)
        return ScriptStep(node, self.exercise.update, self.rng.choice(self._amounts), at)

    def draw_series(self, node: str, length: int, *, is_read: bool = False, at: int = 0) -> list[ScriptStep]:
        """Return many operations of one kind at one node. Consecutive values keep the script short."""
        if is_read and "read" in self.exercise.needs:
            return [ScriptStep(node, "read", 0, at)] * length
        return [ScriptStep(node, self.exercise.update, next(self._series_values), at) for _ in range(length)]

    def draw_probes(self, nodes: Sequence[str], at: int) -> list[ScriptStep]:
        """Return a read at each node in random order, or an update if the exercise has no reads."""
        return [self.draw_step(node, is_read=True, at=at) for node in self.rng.sample(nodes, len(nodes))]

    def use_unusual_values(self) -> None:
        """Switch to values that are negative, huge or alike. The run may then have 64 updates at most."""
        rng = self.rng
        self._amounts = rng.choice(((1,), (1, 2, 3), (1, 255, 256, 65_536), (1, 2**31, 2**53 + 1, 10**18)))
        # A set of integers may be stored as a bit mask, so only registers and logs get huge values.
        huge = () if self.exercise.converges else ((0, 10**6), (0, 2**32), (2**63, 1))
        offset, stride = rng.choice(((0, 1), (0, 1), (0, 1), (0, 10), (0, 256), (0, 1000), *huge))
        factors = sorted(range(-32, 32), key=lambda factor: abs(factor) + 4 * rng.random())
        values = [offset + stride * factor for factor in factors]
        if self.chance(0.2):  # As text, these contain each other and sort differently.
            values = [*rng.sample((0, 1, 2, 9, 10, 11, 12, 21, 100, 101, 111), 11), *range(-1, -54, -1)]
        self._values = values[::-1]

    def draw_script(self, operations: int, clients: int, duration: int = 0) -> list[list[ScriptStep]]:
        """Draw operations for several clients. With a `duration`, they start at random times within it."""
        rng = self.rng
        read_share = rng.choice((0.1, 0.3) if self.exercise.converges else (0.3, 0.5, 0.7, 0.85))
        targets = self.nodes + [rng.choice(self.nodes)] * rng.choice((0, 0, len(self.nodes)))
        # One or two clients that only update overlap their updates with many reads of the others.
        writers = rng.randint(1, 2) if clients > 1 and not duration and self.chance(0.5) else 0
        writers = min(writers, clients - 1)
        times = sorted(rng.randrange(duration + 1) for _ in range(operations))
        if duration and self.chance(0.3):  # Several operations arrive at the same instant.
            times = sorted(rng.choice(times[::2]) for _ in times)
        script: list[list[ScriptStep]] = [[] for _ in range(clients)]
        for place, at in enumerate(times):
            client = place % clients
            if writers and client < writers and place >= clients and self.chance(0.6):
                client = rng.randrange(writers, clients)
            is_read = client >= writers if writers else self.chance(read_share if place else 0.1)
            script[client].append(self.draw_step(rng.choice(targets), is_read=is_read, at=at))
        return script

    def draw_message_faults(self, settings: Settings) -> Settings:
        rng = self.rng
        if not self.exercise.faults:  # `limit_request_delays` sets the lateness.
            return replace(settings, late=rng.choice((0.0, 0.2, 0.5)), answered=True)
        is_alike = self.chance(0.2)
        return replace(
            settings,
            late=0.5 if is_alike else rng.choice((0.0, 0.1, 0.2, 0.2, 0.4, 0.4)),
            late_alike=is_alike,
            lateness=rng.choice((15.0, 40.0, 40.0, 90.0, 90.0, 300.0, 1000.0)),
            loss=rng.choice((0.05, 0.15, 0.3, 0.5)) if self.chance(0.35) else 0.0,
            duplicate=rng.choice((0.1, 0.5)) if self.chance(0.35) else 0.0,
        )

    def draw_clock_offsets(self) -> list[Fault]:
        if self.chance(0.7):
            return []
        return [ClockSkewFault(node, 0, 1, self.rng.choice((0, 50, 700, 9000))) for node in self.nodes]

    def draw_faults(self, duration: int) -> list[Fault]:
        """Draw crashes, partitions, pauses, slow links and clock skew that end within `duration` steps."""
        rng, nodes = self.rng, self.nodes
        faults = self.draw_clock_offsets()
        if not self.exercise.faults:
            return faults

        def interval(longest: int) -> tuple[int, int]:
            at = rng.randrange(duration)
            return at, min(at + rng.randint(1, longest), duration)

        def times(probability: float, most: int) -> range:
            return range(rng.randint(1, most) if self.chance(probability) else 0)

        downtime = rng.choice((1, 1, 20, duration))
        for _ in times(0.4, 4):
            at, until = interval(downtime)
            crashed = rng.sample(nodes, rng.choice((1, 1, rng.randint(1, len(nodes)))))
            faults += [CrashFault(node, at, until) for node in crashed]
        faults += [PartitionFault(self.draw_groups(), *interval(duration)) for _ in times(0.3, 4)]
        faults += [PauseFault(rng.choice(nodes), *interval(duration)) for _ in times(0.1, 2)]
        for _ in times(0.15, len(nodes)):
            sender, to = rng.sample(nodes, 2)
            faults.append(SlowLinkFault(sender, to, *interval(duration), rng.choice((5, 10))))
        return faults

    def draw_groups(self) -> tuple[tuple[str, ...], ...]:
        order = self.rng.sample(self.nodes, len(self.nodes))
        if self.chance(0.15):
            return tuple((node,) for node in self.nodes)
        cut = self.rng.randrange(1, len(order))
        return tuple(sorted(order[:cut])), tuple(sorted(order[cut:]))

    def draw_outage(self, at: int) -> tuple[list[Fault], list[str]]:
        """Draw a crash or partition that never ends. Return it with the nodes that keep running."""
        rng, size = self.rng, len(self.nodes)
        if not self.exercise.faults:
            lost = rng.sample(self.nodes, 1 if at and size > 2 else 0)
        else:
            minority = (size - 1) // 2
            lost = rng.sample(self.nodes, rng.choice((0, minority, minority, minority + 1, size - 1)))
        running = [node for node in self.nodes if node not in lost]
        if lost and self.exercise.faults and self.chance(0.5):
            return [PartitionFault((tuple(running), tuple(sorted(lost))), at)], self.nodes
        return [CrashFault(node, at) for node in lost], running

    def draw_minority(self, *, spared: Sequence[str]) -> list[str]:
        """Draw as many nodes as a majority can do without. They include no `spared` node."""
        candidates = [node for node in self.nodes if node not in spared]
        return self.rng.sample(candidates, min((len(self.nodes) - 1) // 2, len(candidates)))

    def cut_off(self, lost: Sequence[str], at: float, until: float | None) -> list[Fault]:
        """Separate some nodes from the others."""
        rest = tuple(node for node in self.nodes if node not in lost)
        return [PartitionFault((rest, tuple(sorted(lost))), at, until)] if lost and rest else []

    def crash_or_cut_off(self, lost: Sequence[str], at: float, until: float | None) -> list[Fault]:
        """Either crash some nodes or cut them off."""
        if self.chance(0.6):
            return self.cut_off(lost, at, until)
        return [CrashFault(node, at, until) for node in lost]

    def draw_clocks(self, *, has_speeds: bool) -> list[Fault]:
        """Draw clocks that are up to days apart. With `has_speeds`, they also run at different speeds."""
        if self.chance(0.7):
            return []
        speeds = (1, 1, 0.1, 0.3, 3) if has_speeds and self.chance(0.5) else (1,)
        scale = self.rng.choice((3, 100, 10_000, 30_000_000))
        return [
            ClockSkewFault(node, 0, self.rng.choice(speeds), scale * self.rng.randrange(4))
            for node in self.nodes
        ]
