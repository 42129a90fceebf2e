"""Draws runs with many operations or long waits, which exceed a solution's hidden limits."""

from collections.abc import Sequence
from dataclasses import replace

from analysis.simulation.delays import parse_delay
from analysis.simulation.exercises import load_exercises
from analysis.simulation.exercises.availability import (
    RECOVERY_STEPS,
    RESPONSE_STEPS,
    UNDISTURBED_GAP_STEPS,
    Need,
)
from analysis.simulation.exercises.worlds.drawer import WorldDrawer, with_script
from analysis.simulation.faults import ClockSkewFault, CrashFault, Fault, PartitionFault, SlowLinkFault
from analysis.simulation.script import ScriptStep
from analysis.simulation.settings import STEPS_PER_SECOND, Role, Settings

OUTAGE_STEPS = tuple(seconds * STEPS_PER_SECOND for seconds in (600, 15, 45, 130))
"""Lengths of the partitions and crashes that a converging exercise must outlast."""
WAIT_SECONDS = (12, 25, 40, 70, 140, 330, 700, 1900)
"""Lengths of silences and delays. They exceed the usual expiry times, up to half an hour."""
BACKLOG_LENGTHS = (6, 12, 22, 35, 70, 140, 280, 560, 1100)
"""Lengths of series of updates. They exceed the usual sizes of windows, batches and counters."""
NEGLIGIBLE_SHARE = 1e-9
"""A share of late messages that delays only duplicates, since any share above zero delays many of those."""


def draw_long_outage(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run with a few updates near the start of a partition or crash that lasts up to ten minutes."""
    drawer = WorldDrawer(name, file, sizes, seed, "outage")
    rng = drawer.rng
    steps = OUTAGE_STEPS[seed % len(OUTAGE_STEPS)]
    at = rng.choice((0, 0, 150))
    outage: Fault = PartitionFault(drawer.draw_groups(), at)
    if seed > len(OUTAGE_STEPS) and drawer.chance(0.4):
        outage = CrashFault(rng.choice(drawer.nodes), at)
    script = [[drawer.draw_step(node, is_read=False, at=rng.randrange(300))] for node in drawer.nodes[:3]]
    return with_script(replace(drawer.settings, steps=steps, faults=(outage,), answered=True), script)


def draw_long_run(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run with hundreds or thousands of operations.

    The first run is the longest and has no faults. In a converging exercise, the second is partitioned.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "long")
    rng, exercise = drawer.rng, drawer.exercise
    operations = exercise.long_run if seed == 1 else exercise.long_run // 4
    clients = 1 if seed == 1 else min(3, exercise.max_clients)
    settings = replace(drawer.settings, delay=parse_delay("1:3"), pause=parse_delay("0:1"), answered=True)
    if exercise.converges:
        operations, steps = (exercise.long_run if seed <= 2 else operations), exercise.long_run
        settings = replace(settings, roles=(Role.WRITER,), stable_from=float(steps))
    else:
        steps = operations * 2 * UNDISTURBED_GAP_STEPS
        if seed == 1 and Need.UNDISTURBED_MAJORITY.value in exercise.needs.values():
            settings = replace(settings, pause=parse_delay(str(UNDISTURBED_GAP_STEPS + 1)))
    if seed == 2 and exercise.converges:
        settings = replace(settings, faults=(PartitionFault(tuple((node,) for node in drawer.nodes), 0),))
    elif seed > 1:
        faults = drawer.draw_faults(min(steps, operations * rng.choice((1, 5))))
        if exercise.max_clients > 1:  # Restarts meet large states. A lone writer would end its check there.
            times = [rng.randrange(operations // 5) for _ in drawer.nodes]
            faults += [CrashFault(node, at, at + 1) for node, at in zip(drawer.nodes, times, strict=True)]
        settings = replace(settings, faults=tuple(faults), late=0.1, lateness=30.0)
    return replace(settings, clients=clients, operations=operations // clients, steps=steps)


def draw_waiting_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run with a long wait between a few updates and the last operations.

    Three consecutive seeds share a length from `WAIT_SECONDS`. The cluster is idle, or duplicates of the
    updates' messages are on their way, or a node is down.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "waiting")
    rng, exercise, nodes = drawer.rng, drawer.exercise, drawer.nodes
    level, kind = divmod(seed - 1, 3)
    end = 300 + WAIT_SECONDS[level % len(WAIT_SECONDS)] * STEPS_PER_SECOND + rng.randrange(500)
    home, other = rng.sample(nodes, 2)
    settings = replace(drawer.settings, delay=parse_delay("1:3"), pause=parse_delay("0"), answered=True)
    times = (0, 120, 240) if kind else (0, 120)
    steps = [drawer.draw_step(rng.choice((home, home, other)), is_read=False, at=at) for at in times]
    if kind == 1 and exercise.faults:
        settings = replace(
            settings, duplicate=0.9, late=NEGLIGIBLE_SHARE, lateness=float(end), stable_from=float(end)
        )
        # Some solutions discard old entries only when they add one.
        steps += [drawer.draw_step(home, is_read=False, at=end * 3 // 5)] if drawer.chance(0.5) else []
    elif kind == 2 and exercise.faults:
        steps = [step._replace(node=home) for step in steps]
        settings = replace(settings, faults=(CrashFault(other, rng.choice((0, 200)), end - 1),))
    if not exercise.converges:
        steps += drawer.draw_probes(nodes, end + RECOVERY_STEPS)
        steps += [drawer.draw_step(other, is_read=False), *drawer.draw_probes(nodes, 0)]
        end += 5 * RESPONSE_STEPS
    elif kind == 0:
        steps.append(drawer.draw_step(rng.choice(nodes), is_read=False, at=end - 1))
    return with_script(replace(settings, steps=end), [steps])


def draw_healing_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run of a converging exercise with one update, and an outage of one to three minutes.

    The outage ends at any point of a solution's backoff, including just after an attempt.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "healing")
    rng = drawer.rng
    home, other = rng.sample(drawer.nodes, 2)
    steps = rng.randrange(60 * STEPS_PER_SECOND, 180 * STEPS_PER_SECOND)
    faults = drawer.crash_or_cut_off([other], rng.choice((0, 300)), None)
    step = drawer.draw_step(home, is_read=False, at=rng.choice((400, 400, steps - 1)))
    return with_script(replace(drawer.settings, steps=steps, faults=tuple(faults)), [[step]])


def list_backlog_lengths(name: str) -> list[int]:
    """Return the lengths of the series of updates in `draw_backlog_world`."""
    return [length for length in BACKLOG_LENGTHS if length + 40 <= load_exercises()[name].long_run]


def draw_backlog_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which a long series of updates at one node overtakes something.

    Three consecutive seeds share a length from `list_backlog_lengths`. The series overtakes duplicates of
    earlier messages, or nodes that are down or cut off, or an update whose messages are held back.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "backlog")
    rng, exercise, nodes = drawer.rng, drawer.exercise, drawer.nodes
    backlogs, (level, kind) = list_backlog_lengths(name), divmod(seed - 1, 3)
    length = backlogs[level % len(backlogs)]
    home = rng.choice((nodes[0], rng.choice(nodes)))
    other = rng.choice([node for node in nodes if node != home])
    settings = replace(drawer.settings, delay=parse_delay("1:2"), pause=parse_delay("0"), answered=True)
    if exercise.converges:
        # Spaced updates travel in messages of their own. A solution may resend each update during an outage,
        # so a long series is quick.
        pause = rng.choice((0, 30, 110)) if length < (40 if kind == 1 else 150) else 0
        settings, end = replace(settings, pause=parse_delay(str(pause))), 500 + length * (pause + 1)
    else:
        end = 200 + length * 30
    script = [[drawer.draw_step(rng.choice((home, other)), is_read=False) for _ in range(rng.randint(1, 2))]]
    script[0] += drawer.draw_series(home, length, at=150)
    faults: list[Fault] = []
    running = nodes
    if not exercise.faults:
        settings = replace(settings, late=0.3, late_one_way=True, lateness=float(end), answered=False)
    elif kind == 0:
        end *= 2
        settings = replace(
            settings, duplicate=0.9, late=NEGLIGIBLE_SHARE, lateness=float(end), stable_from=float(end)
        )
    elif kind == 1 and exercise.converges:
        faults = (
            drawer.crash_or_cut_off([other], 140, end)
            if drawer.chance(0.5)
            else drawer.cut_off([home], 0, end)
        )
    elif kind == 1:  # Afterwards, the nodes that fell behind are needed for a majority.
        sequencer = ["n1"] * exercise.has_sequencer
        behind = drawer.draw_minority(spared=[home, *sequencer])
        lost = drawer.draw_minority(spared=[*behind, *rng.choice(([], sequencer))])
        faults = drawer.cut_off(behind, 140, end) + drawer.crash_or_cut_off(lost, end, None)
        running = [node for node in nodes if node not in lost]
    elif exercise.converges:
        sender, to = rng.sample((home, other), 2)
        faults = [SlowLinkFault(sender, to, 0, 250, end // 2)]
        end += 251  # The fault lasts until its last message has arrived.
    else:
        # The messages of one update stall after one of its phases. Its client may repeat it meanwhile.
        start, factor = 100 + rng.choice((0, 0, 3, 6)), rng.choice((5, 10)) * length
        faults = [SlowLinkFault(other, node, start, 130, factor) for node in nodes if node != other]
        faults += [CrashFault(other, 130, 131)] if drawer.chance(0.5) else []
        script.insert(0, [drawer.draw_step(other, is_read=False, at=100)] * (exercise.max_clients > 1))
        settings = replace(settings, answered=False)
    if not exercise.converges:
        script[-1] += drawer.draw_probes(running, end + RECOVERY_STEPS)
        script[-1] += [drawer.draw_step(rng.choice(running), is_read=False), *drawer.draw_probes(running, 0)]
        end += 10 * RESPONSE_STEPS
    return with_script(replace(settings, steps=end, faults=tuple(faults)), script)


def draw_lagging_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which an update needs nodes that are far behind, and its own node then goes away.

    No read precedes that update, because it could repair those nodes. This exposes a node that acknowledges
    before it has caught up. Each seed takes the next length from `list_backlog_lengths`.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "lagging")
    rng, nodes, backlogs = drawer.rng, drawer.nodes, list_backlog_lengths(name)
    length = backlogs[(seed - 1) % len(backlogs)]
    home = nodes[0] if drawer.exercise.has_sequencer else rng.choice(nodes)
    behind = drawer.draw_minority(spared=[home])
    ahead = drawer.draw_minority(spared=[home, *behind])
    switch = 200 + length * 30
    # The last update gets no time, or enough time for a solution that notices the switch only later.
    update = switch + rng.choice((1, RECOVERY_STEPS))
    end = update + rng.choice((30, 300))
    faults = drawer.cut_off(behind, 0, switch) + drawer.cut_off(ahead, switch, end)
    faults += drawer.crash_or_cut_off([home], end, None)
    steps = [*drawer.draw_series(home, length), *drawer.draw_series(home, 1, at=update)]
    steps += drawer.draw_probes([node for node in nodes if node != home], end + 1)
    settings = replace(
        drawer.settings,
        steps=end + 4 * RESPONSE_STEPS,
        delay=parse_delay("1:2"),
        pause=parse_delay("0"),
        faults=tuple(faults),
    )
    return with_script(settings, [steps])


def draw_wraparound_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which old messages keep arriving during a long mix of operations.

    This exposes request numbers and versions that wrap around, and so match a message from long ago.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "echoing")
    rng, nodes = drawer.rng, drawer.nodes
    operations = min((60, 150, 60, 400)[(seed - 1) % 4], drawer.exercise.long_run)
    # A node's numbers wrap soonest if it gets most of the operations.
    targets = nodes + [rng.choice(nodes)] * rng.choice((3, 30, 30))
    steps: list[ScriptStep] = []
    while len(steps) < operations:
        steps += drawer.draw_series(rng.choice(targets), 1)
        steps += drawer.draw_series(rng.choice(targets), rng.randint(1, 5), is_read=True)
    settings = replace(
        drawer.settings,
        steps=operations * STEPS_PER_SECOND,
        delay=parse_delay(rng.choice(("1:3", "1:10"))),
        pause=parse_delay("0"),
        duplicate=0.9,
        late=NEGLIGIBLE_SHARE,
        lateness=operations * 5.0,
    )
    return with_script(settings, [steps[:operations]])


def draw_hot_node_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which one node gets nearly as many updates as the task allows, and all nodes restart.

    The node is cut off if updates need no other node. With an even seed, 20 clients then call it, and its
    clock runs so slowly that thousands of updates fall into a millisecond.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "hot node")
    exercise, nodes = drawer.exercise, drawer.nodes
    is_local = exercise.is_local
    is_burst = is_local and seed % 2 == 0
    clients, home = (20, nodes[-1]) if is_burst else (1, nodes[0])
    length = (exercise.long_run // (2 if is_burst else 1) - 6 * len(nodes)) // clients
    end = 100 + (length // 40 if is_local else length * 30)
    script = [drawer.draw_series(home, length, at=1) for _ in range(clients)]
    for at in (0, end + RECOVERY_STEPS * (not exercise.converges) + 2):
        script[0] += drawer.draw_probes(nodes, at)
        script[0] += [drawer.draw_step(node, is_read=False) for node in nodes if not exercise.converges]
    script[0] += drawer.draw_probes(nodes, 0)
    faults: list[Fault] = [CrashFault(node, end, end + 1) for node in nodes if exercise.faults]
    faults += drawer.cut_off([home] * is_local, 0, end) + [ClockSkewFault(home, 0, 0.01)] * is_burst
    settings = replace(
        drawer.settings,
        steps=end + (3 if exercise.converges else 10 * RESPONSE_STEPS),
        delay=parse_delay("1:2"),
        client_delay=0.01,
        pause=parse_delay("0"),
        faults=tuple(faults),
        answered=True,
    )
    return with_script(settings, script)
