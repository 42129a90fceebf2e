"""Draws runs in which the cluster has two sides that know different things."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import permutations

from analysis.simulation.delays import parse_delay
from analysis.simulation.exercises.availability import RESPONSE_STEPS
from analysis.simulation.exercises.worlds.drawer import WorldDrawer, with_script
from analysis.simulation.faults import CrashFault, Fault, PartitionFault, SlowLinkFault
from analysis.simulation.script import ScriptStep
from analysis.simulation.settings import Settings

NEAR_DELAY, FAR_FACTOR = "0.1", 60
"""The delay within a side, and its factor between the sides. Even nested requests do not time out."""


def draw_distant_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which the nodes of one side respond to each other long before those of the other side.

    With independent delays, the first responses to two operations rarely come from disjoint sets of nodes
    in a large cluster, so quorums that need not overlap would pass.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "distant")
    rng, nodes = drawer.rng, drawer.nodes
    order = rng.choice((nodes, nodes[::-1], rng.sample(nodes, len(nodes))))
    cut = 1 + (seed - 1) // len(sizes) % (len(nodes) - 1)
    sides = order[:cut], order[cut:]
    faults: list[Fault] = [
        SlowLinkFault(sender, to, 0, None, FAR_FACTOR)
        for sender, to in permutations(nodes, 2)
        if (sender in sides[0]) != (to in sides[0])
    ]
    steps: list[ScriptStep] = []
    for _ in range(rng.randint(2, 4)):
        near, far = rng.sample(sides, 2)
        steps += [drawer.draw_step(rng.choice(side), is_read=False) for side in rng.choice(([], [far]))]
        steps.append(drawer.draw_step(rng.choice(near), is_read=False))
        steps += drawer.draw_probes(rng.choice((far, far, near)), 0)
    if len(nodes) > 2 and drawer.chance(0.3):  # A near node crashes with its copy of the last write.
        victim, at = rng.choice(near), RESPONSE_STEPS
        steps.append(drawer.draw_step(rng.choice(near), is_read=False, at=at))
        faults.append(CrashFault(victim, at + rng.choice((1, 2, 14, 26))))
        steps += drawer.draw_probes([node for node in nodes if node != victim], 0)
    settings = replace(
        drawer.settings,
        steps=4 * RESPONSE_STEPS,
        delay=parse_delay(NEAR_DELAY),
        pause=parse_delay("0"),
        faults=tuple(faults),
    )
    return with_script(settings, [steps])


def draw_lookalike_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run of a converging exercise in which the sides of a partition get values that look alike.

    Random values almost never do, so a solution that compares a weak summary of the states would pass. The
    numbers below a power of two, split by the parity of their bits, agree in count, sum and XOR, and from
    eight numbers on in the sum of their squares. Shared values give the sides the same extremes too.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "lookalike")
    rng, sides = drawer.rng, drawer.draw_groups()
    homes = [rng.choice(side) for side in sides[:2]]
    base, count = 16 * rng.randint(1, 4), (4, 8, 16)[(seed - 1) // len(sizes) % 3]
    updates = [(homes[offset.bit_count() % 2], base + offset) for offset in range(count)]
    if drawer.chance(0.25):  # Only the sums agree.
        updates = [(homes[0], base), (homes[0], base + 1), (homes[1], 2 * base + 1)]
    shared = rng.choice(((), (1, 200), (1, 200)))
    start, spacing = 2 * RESPONSE_STEPS * bool(shared) + 10, rng.choice((0, 30))
    kind = drawer.exercise.update
    steps = [ScriptStep(rng.choice(drawer.nodes), kind, value, 0) for value in shared]
    steps += [ScriptStep(node, kind, value, start + n * spacing) for n, (node, value) in enumerate(updates)]
    # The partition outlasts most attempts to push the updates, which leaves them to the comparison.
    end = start + count * spacing + rng.choice((300, 3000))
    settings = replace(
        drawer.settings, steps=end, pause=parse_delay("0"), faults=(PartitionFault(sides, start - 5),)
    )
    return with_script(settings, [steps])
