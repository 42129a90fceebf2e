"""Draws runs in which the task requires operations to succeed or to be refused."""

from collections.abc import Sequence
from dataclasses import replace

from analysis.simulation.delays import parse_delay
from analysis.simulation.exercises.availability import (
    RECOVERY_STEPS,
    RESPONSE_STEPS,
    UNDISTURBED_GAP_STEPS,
    Need,
)
from analysis.simulation.exercises.worlds.drawer import WorldDrawer, with_script
from analysis.simulation.faults import CrashFault, PauseFault
from analysis.simulation.script import ScriptStep
from analysis.simulation.settings import Settings

SLOWEST_STABLE_DELAY = "9.9"
"""The delay of all messages in the slowest stable network. It stays clear of ties with a timeout."""


def draw_stable_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which some nodes are down or cut off for good, so that responses are required.

    Half of the runs start with a period of faults, from which the solution has to recover.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "stable")
    rng, exercise, settings = drawer.rng, drawer.exercise, drawer.settings
    is_undisturbed = Need.UNDISTURBED_MAJORITY.value in exercise.needs.values()
    clients = 1 if is_undisturbed else min(drawer.draw_clients(), 3)
    script: list[list[ScriptStep]] = [[] for _ in range(clients)]
    faults, stable_from = drawer.draw_clock_offsets(), 0
    if not is_undisturbed and seed > len(sizes) and drawer.chance(0.5):
        stable_from = 300
        script = drawer.draw_script(rng.randint(1, 6), clients, duration=rng.choice((20, 200)))
        if exercise.faults and drawer.chance(0.7):
            faults = drawer.draw_faults(stable_from - 1)
            settings = replace(drawer.draw_message_faults(settings), stable_from=float(stable_from))
    elif exercise.faults and not is_undisturbed and drawer.chance(0.3):
        settings = replace(settings, duplicate=rng.choice((0.3, 0.9)))
    outage, running = drawer.draw_outage(stable_from) if seed > len(sizes) else ([], drawer.nodes)
    start = stable_from + RECOVERY_STEPS if stable_from else 0
    only_reads = bool(outage) and not exercise.faults
    for place in range(rng.randint(3, 8)):
        step = drawer.draw_step(rng.choice(running), is_read=only_reads or drawer.chance(0.5), at=start)
        script[place % clients].append(step)
    pause = rng.choice(("0", "0:20", "0:300")) if not is_undisturbed else str(UNDISTURBED_GAP_STEPS + 1)
    lone_delay = SLOWEST_STABLE_DELAY if seed % 3 == 0 else "1:10"
    settings = replace(
        settings,
        steps=start + (3 * RESPONSE_STEPS // 2 if exercise.converges else 10 * RESPONSE_STEPS),
        delay=parse_delay(lone_delay if clients == 1 else "1:3"),
        faults=(*faults, *outage),
        pause=parse_delay(pause),
        answered=True,
    )
    return with_script(settings, script)


def draw_recovery_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which operations keep failing at one node, and must succeed ten seconds after the fault.

    The node then often needs the very nodes that it could not reach. This exposes what a solution retains
    from a fault: suspicions, backoff, locks and queues.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "recovery")
    rng, nodes = drawer.rng, drawer.nodes
    home = rng.choice((nodes[0], nodes[-1], rng.choice(nodes)))
    others = [node for node in nodes if node != home]
    # A lone client's check ends with its first failed write.
    is_alone = drawer.exercise.max_clients == 1
    read_share = rng.choice((0, 0.5, 1, 1) if is_alone else (0, 0.5, 0.5, 1))
    script: list[list[ScriptStep]] = [[] for _ in range(1 if is_alone else 4)]
    script[0].append(drawer.draw_step(rng.choice(nodes), is_read=False))
    faults = drawer.draw_clocks(has_speeds=False)
    at = 200
    for _ in range(rng.choice((1, 1, 2, 3))):
        attempts, spacing = rng.choice((1, 3, 4, 6, 11, 21, 35)), rng.choice((120, 250, 250, 600))
        start = at + rng.choice((0, 0, 0, 0, 1100, 7000))
        until = start + attempts * spacing + 5
        for place in range(attempts):
            step = drawer.draw_step(home, is_read=drawer.chance(read_share), at=start + place * spacing + 5)
            script[0 if is_alone else 1 + place % 3].append(step)
        missing = rng.choice((others, others, drawer.draw_minority(spared=[home]) or others))
        if drawer.chance(0.15):
            faults += [PauseFault(node, at, until) for node in missing]
        else:  # The fault may start during the first attempt.
            faults += drawer.crash_or_cut_off(
                missing, rng.choice((at, at, start + rng.randint(5, 15))), until
            )
        if drawer.chance(0.15):
            moment = rng.choice((until - 1, start + rng.randint(6, 15)))
            faults.append(CrashFault(home, moment, moment + 1))
        spared = [home, *missing] if len(missing) < len(others) else [home]
        lost = drawer.draw_minority(spared=spared) if drawer.chance(0.6) else []
        stable = until + RECOVERY_STEPS
        at = stable + RESPONSE_STEPS + 100
        faults += drawer.crash_or_cut_off(lost, until, at)
        running = [node for node in nodes if node not in lost]
        for node in (home, home, rng.choice(running), rng.choice(running)):
            script[0].append(drawer.draw_step(node, is_read=drawer.chance(0.5), at=stable))
    settings = replace(
        drawer.settings,
        steps=at + 4 * RESPONSE_STEPS,
        delay=parse_delay(rng.choice(("1:3", "1:10", SLOWEST_STABLE_DELAY))),
        pause=parse_delay("0"),
        faults=tuple(faults),
        answered=True,
    )
    return with_script(settings, script)


def draw_crowded_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which up to 20 clients call at the same instant, at one node or at all."""
    drawer = WorldDrawer(name, file, sizes, seed, "crowded")
    rng, nodes = drawer.rng, drawer.nodes
    drawer.use_unusual_values()
    targets = rng.choice((nodes, [rng.choice(nodes)]))
    # Many reads among many writes would overwhelm the linearizability check, so one kind prevails.
    clients, are_reads = rng.choice((5, 7, 12, 20)), drawer.chance(0.3)
    script = [
        [
            drawer.draw_step(targets[client % len(targets)], is_read=are_reads == (client > 1), at=at)
            for at in (10, 10 + RESPONSE_STEPS // 4)
        ]
        for client in range(clients)
    ]
    script[0] += drawer.draw_probes(nodes, RESPONSE_STEPS // 2)
    settings = replace(
        drawer.settings,
        steps=RESPONSE_STEPS // 2 + 1 if drawer.exercise.converges else 4 * RESPONSE_STEPS,
        delay=parse_delay(rng.choice(("0.5", "exponential:0.4"))),
        pause=parse_delay("0"),
        # The tasks speak of several clients. A solution that serves them in turn may refuse a larger crowd.
        answered=clients <= 7 or drawer.exercise.is_local,
    )
    return with_script(settings, script)
