"""Draws runs in which nodes lose their memory at the worst moments."""

from collections.abc import Sequence
from dataclasses import replace

from analysis.simulation.delays import parse_delay
from analysis.simulation.exercises import load_exercises
from analysis.simulation.exercises.worlds.drawer import WorldDrawer, with_script
from analysis.simulation.faults import CrashFault, Fault, SlowLinkFault
from analysis.simulation.script import ScriptStep
from analysis.simulation.settings import Role, Settings

ROUND_NUMBERS = (5, 8, 10, 16, 20, 25, 32, 50, 64, 100, 128, 200, 256, 500, 512, 1000, 1024, 4096)
"""The usual sizes of blocks, batches and ranges, at whose ends a restart is most likely to do harm."""


def draw_interrupted_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which one node crashes during each of its operations, and then gets another.

    The node's messages from before a restart meet those from after it, which exposes request numbers and
    versions that it uses again. Crashes at random times rarely hit the same node's operations twice.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "interrupted")
    rng, nodes = drawer.rng, drawer.nodes
    home, *others = rng.sample(nodes, len(nodes))
    is_alone = drawer.exercise.max_clients == 1
    # A lone client's check ends with its first failed write, so only its reads are interrupted.
    is_read = is_alone or drawer.chance(0.25)
    faults: list[Fault] = []
    if is_read or drawer.chance(0.2):
        faults += [SlowLinkFault(node, home, 0, 1000, rng.choice((20, 40))) for node in others]
    script: list[list[ScriptStep]] = [[]]

    def add_step(node: str, at: int, *, is_read: bool) -> None:
        if not is_alone and len(script) < drawer.exercise.max_clients:
            script.append([])
        script[-1].append(drawer.draw_step(node, is_read=is_read, at=at))

    at = 1
    for _ in range(rng.choice((1, 1, 2, 3))):
        add_step(home, at, is_read=is_read)
        at += rng.randint(3, 8)
        downtime = rng.randint(1, 3)
        faults.append(CrashFault(home, at, at + downtime))
        at += downtime
        if is_read:
            add_step(rng.choice(others), at, is_read=False)
            at += rng.randint(15, 40)
        at += 1
    add_step(home, at, is_read=is_read)
    for _ in range(0 if is_read else 6):
        script[-1].append(drawer.draw_step(rng.choice(nodes), is_read=True))
    settings = replace(
        drawer.settings,
        steps=2000,
        delay=parse_delay("1:3"),
        pause=parse_delay("0"),
        patience=rng.choice((25.0, 50.0) if is_read else (50.0, 150.0)),
        faults=tuple(faults),
        late=0.0 if is_read else rng.choice((0.5, 1.0)),
        late_alike=not is_read and drawer.chance(0.8),
        lateness=25.0,
    )
    return with_script(settings, script)


def draw_late_response_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which the responses to one phase of an operation arrive after its node has restarted,
    just while that node waits in the same phase of its next operation.

    The other nodes complete updates while the node is down, so a solution that takes the old responses for
    new ones acts on outdated facts. This affects only responses that travel as one-way messages.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "late responses")
    rng, nodes = drawer.rng, drawer.nodes
    home, *others = rng.sample(nodes, len(nodes))
    is_read, phase = drawer.chance(0.5), rng.choice((0, 0, 1))
    first, second = 10, 600
    # A message takes two steps. The phases of a solution that polls for responses take longer.
    offset = phase * rng.choice((4, 4, 5, 10))
    factor = (second - first + rng.randint(2, 12)) // 2
    faults: list[Fault] = [CrashFault(home, first + offset + 4, second - 5)]
    for node in others:
        faults.append(SlowLinkFault(node, home, first + offset + 1, first + offset + 4, factor))
        faults.append(SlowLinkFault(home, node, second + offset - 1, second + offset + 2, 20))
    steps = [drawer.draw_step(home, is_read=is_read, at=first)]
    steps += [drawer.draw_step(rng.choice(others), is_read=False, at=300) for _ in range(rng.randint(1, 2))]
    steps.append(drawer.draw_step(home, is_read=is_read, at=second))
    steps += drawer.draw_probes(others, 0)
    settings = replace(
        drawer.settings,
        steps=2000,
        delay=parse_delay("2"),
        pause=parse_delay("0"),
        patience=130.0,
        faults=tuple(faults),
    )
    return with_script(settings, [steps])


def draw_rival_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which two updates start together, and nodes restart after they have served one of them.

    The requests of one phase of the other update arrive just after the restart, before even a short timeout.
    This exposes a promise, such as a vote or a lock, that a node keeps only in memory.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "rivals")
    rng, nodes = drawer.rng, drawer.nodes
    winner, rival = rng.sample(nodes, 2)
    start = 300
    # A message takes two steps, so a phase takes four.
    phase, restart = start + 4 * rng.choice((0, 1, 1, 1, 2)), start + rng.choice((7, 9, 9, 11, 13, 17))
    factor = max(restart + 3 - phase, 4) // 2 + 1
    bystanders = [node for node in nodes if node not in (winner, rival)]
    faults: list[Fault] = [
        SlowLinkFault(rival, node, phase - 1, phase + 2, factor) for node in (winner, *bystanders)
    ]
    faults += drawer.cut_off([rival], phase + 1, restart) if drawer.chance(0.15) else []
    if drawer.chance(0.5):  # The rival learns nothing from the other update.
        faults.append(SlowLinkFault(winner, rival, phase - 1, phase + 2, 15))
    restarted = rng.choice((bystanders or [winner], [winner, *bystanders]))
    faults += [CrashFault(node, restart, restart + 1) for node in restarted]
    script = [[drawer.draw_step(node, is_read=False, at=start)] for node in (winner, rival)]
    if drawer.chance(0.5):
        script[0].insert(0, drawer.draw_step(rng.choice(nodes), is_read=False))
    script[1] += drawer.draw_probes(nodes, 0)
    settings = replace(
        drawer.settings, steps=2000, delay=parse_delay("2"), pause=parse_delay("0"), faults=tuple(faults)
    )
    return with_script(settings, script)


def draw_late_duplicate_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which all nodes restart after a few updates, and then receive duplicates of them.

    This exposes a solution that forgets in a crash which messages are outdated. Among mixed faults, a
    duplicate rarely outlives both a later update and a restart.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "late duplicates")
    rng, nodes = drawer.rng, drawer.nodes
    restart, lateness = 150, 1000
    script = [drawer.draw_step(rng.choice(nodes), is_read=False) for _ in range(rng.randint(2, 4))]
    # A read may repair the nodes, so none starts before most of the duplicates have arrived.
    at = rng.randint(3 * lateness // 4, restart + lateness)
    script += [drawer.draw_step(node, is_read=True, at=at) for node in rng.sample(nodes, 2)]
    settings = replace(
        drawer.settings,
        steps=2 * lateness,
        delay=parse_delay("1:3"),
        pause=parse_delay("0"),
        faults=tuple(CrashFault(node, restart, restart + 1) for node in nodes),
        late=0.01,  # Any share above zero delays many duplicates, and a small one lets the updates finish.
        lateness=float(lateness),
        duplicate=0.9,
    )
    return with_script(settings, [script])


def list_restart_points(name: str) -> list[int]:
    """Return the numbers of updates per node after which `draw_restarting_world` restarts the nodes."""
    return [count for count in ROUND_NUMBERS if 4 * count < load_exercises()[name].long_run]


def draw_restarting_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which all nodes restart after a round number of updates each, and then a dozen times.

    One node has had one update more than the others. The counts are exact if updates wait for nothing.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "restarting")
    points, count = list_restart_points(name), len(drawer.nodes)
    first = count * points[(seed - 1) % len(points)] + 1
    period = 5  # An operation takes one step, and a restart fits into the pause after it.
    restarts = [period * (first + count * number) + 1 for number in range(12)]
    operations = first + count * len(restarts)
    return replace(
        drawer.settings,
        clients=1,
        roles=(Role.WRITER,),
        operations=operations,
        steps=period * (operations + 1),
        client_delay=0.5,
        pause=parse_delay(str(period - 1)),
        faults=tuple(CrashFault(node, at, at + 1) for at in restarts for node in drawer.nodes),
    )


def draw_crash_loop_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which one node restarts up to 260 times, with a few updates in each life.

    A life lasts from less than a millisecond to seconds. The counts are exact if updates wait for nothing.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "crash loop")
    rng, nodes = drawer.rng, drawer.nodes
    lives, updates, period = (
        (4, 1, 0.04),
        (20, 2, 4),
        (12, 12, 0.4),
        (20, 1, 160),
        (260, 1, 0.4),
        (6, 3, 40),
    )[(seed - 1) % 6]
    home, first = nodes[0] if seed <= 6 else rng.choice(nodes[1:]), rng.randrange(1, 300)
    # An update starts with its period and takes half of it. A restart falls into the other half.
    ends = [first + period * updates * life for life in range(1, lives)]
    faults = (CrashFault(home, round(end - period * 0.4, 6), round(end - period * 0.3, 6)) for end in ends)
    settings = replace(
        drawer.settings,
        steps=first + int(period * updates * lives) + 1,
        client_delay=period / 4,
        pause=parse_delay(str(period / 2)),
        faults=tuple(faults),
        answered=True,
    )
    elsewhere = [drawer.draw_series(node, 2) for node in nodes if node != home]
    return with_script(settings, [drawer.draw_series(home, lives * updates, at=first), *elsewhere])
