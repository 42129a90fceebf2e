"""Draws short runs in which faults, or other operations, hit operations half-way."""

from collections.abc import Sequence
from dataclasses import replace

from analysis.simulation.delays import parse_delay
from analysis.simulation.exercises.availability import RESPONSE_STEPS
from analysis.simulation.exercises.worlds.drawer import CLIENT_DELAY_STEPS, WorldDrawer, with_script
from analysis.simulation.faults import (
    ClockSkewFault,
    CrashFault,
    Fault,
    PartitionFault,
    PauseFault,
    SlowLinkFault,
)
from analysis.simulation.script import ScriptStep
from analysis.simulation.settings import Settings


def draw_faulty_world(name: str, file: str, sizes: Sequence[int], operations: int, seed: int) -> Settings:
    """Draw a short run with any mix of the permitted faults.

    Args:
        sizes: The numbers of nodes, which consecutive seeds take in turn.
        operations: Maximum number of operations.
    """
    drawer = WorldDrawer(name, file, sizes, seed, f"faulty {operations}")
    if seed % 5 == 0:
        drawer.use_unusual_values()
    rng, exercise = drawer.rng, drawer.exercise
    count, clients = rng.randint(max(operations // 2, 2), operations), drawer.draw_clients()
    delays = ("1:5", "1:10", "exponential:2", "lognormal:1:1") if exercise.faults else ("1:5", "1:10")
    settings = drawer.draw_message_faults(replace(drawer.settings, delay=parse_delay(rng.choice(delays))))
    if exercise.converges:
        duration = rng.choice((30, 300, 300, 1000))
        steps = duration + rng.choice((1, 100, 400, 1200))
        script = drawer.draw_script(count, max(clients, 3), duration)
        settings = replace(
            settings,
            late=min(2 * settings.late, 0.8),
            lateness=rng.choice((90.0, 400.0, 1200.0)),
            steps=steps,
            stable_from=float(steps),
            faults=tuple(drawer.draw_faults(steps)),
            pause=parse_delay("0"),
            answered=True,
        )
        return with_script(settings, script)
    pause = rng.choice((0, 0, 5, 20, 150))
    duration = max(count * (pause // 2 + rng.choice((5, 20, 60))) // clients, 10)
    faults = drawer.draw_faults(duration)
    if exercise.faults and drawer.chance(0.15):
        faults += [ClockSkewFault(node, 0, rng.choice((0.5, 2))) for node in rng.sample(drawer.nodes, 2)]
    if exercise.faults:
        # Some clients give up early or lose messages, so that their operations overlap with their next ones.
        patience = 400.0 if exercise.max_clients == 1 else rng.choice((30.0, 150.0, 400.0))
        is_remote = exercise.max_clients > 1 and drawer.chance(0.15)
        settings = replace(
            settings, patience=patience, client_delay=None if is_remote else CLIENT_DELAY_STEPS
        )
    script = drawer.draw_script(count, clients)
    if "read" in exercise.needs:
        script[0] += [drawer.draw_step(node, is_read=True) for node in rng.sample(drawer.nodes, 2)]
    settings = replace(settings, steps=3000, faults=tuple(faults), pause=parse_delay(f"0:{pause}"))
    return with_script(settings, script)


def draw_overlapping_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which one node serves several clients at once, and late messages prolong their waits.

    This exposes a method that relies on the state of its node staying the same during an `await`.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "overlapping")
    rng, exercise = drawer.rng, drawer.exercise
    home = rng.choice(drawer.nodes)
    # In a converging exercise, the methods that wait are timers. The updates must last for a few periods.
    spread = rng.choice((60, 250)) if exercise.converges else rng.choice((1, 10, 30))
    script = []
    for client in range(rng.randint(2, exercise.max_clients)):
        times = sorted(rng.randrange(spread) for _ in range(4 if exercise.converges else rng.randint(1, 2)))
        read_share = 0 if client == 0 or exercise.converges else 0.4
        node = home if client < 2 else rng.choice((home, *drawer.nodes))
        script.append([drawer.draw_step(node, is_read=drawer.chance(read_share), at=at) for at in times])
    script[0] += drawer.draw_probes(drawer.nodes, spread + 200)
    settings = replace(
        drawer.settings,
        steps=spread + 300 if exercise.converges else 3000,
        delay=parse_delay(rng.choice(("1:5", "1:10"))),
        pause=parse_delay("0"),
        late=rng.choice((0.0, 0.3)),
        lateness=40.0,
    )
    return with_script(settings, script)


def draw_stalled_world(name: str, file: str, sizes: Sequence[int], operations: int, seed: int) -> Settings:
    """Draw a run in which a few updates stall half-way, while reads probe the nodes in quick succession.

    Among mixed faults, such windows are too rare and too short to expose a solution that is nearly right.
    """
    drawer = WorldDrawer(name, file, sizes, seed, f"stalled {operations}")
    if seed % 2 == 0:
        drawer.use_unusual_values()
    rng, exercise, nodes = drawer.rng, drawer.exercise, drawer.nodes
    home = rng.choice(nodes)

    def draw_steps(count: int, *, is_read: bool, at: int) -> list[ScriptStep]:
        targets = nodes + [home] * rng.choice((0, len(nodes)))
        return [drawer.draw_step(rng.choice(targets), is_read=is_read, at=at) for _ in range(count)]

    script = [draw_steps(1, is_read=True, at=0)]
    if exercise.max_clients == 1 or "read" not in exercise.needs or drawer.chance(0.25):
        # Updates follow each other, and find nodes that have missed the one before.
        script += [[] for _ in range(0 if "read" in exercise.needs else drawer.draw_clients() - 1)]
        for _ in range(operations // 3):
            steps = draw_steps(rng.randint(1, 2), is_read=False, at=0)
            rng.choice(script).extend(steps + draw_steps(rng.randint(1, 2), is_read=True, at=0))
    else:
        readers = rng.choice((1, 2, 2, 3))
        script += [[] for _ in range(readers - 1)]
        for steps in script:
            steps += draw_steps(operations // readers, is_read=True, at=10 + rng.randrange(15))
        spread = rng.choice((1, 1, 10, 30))
        for _ in range(rng.choice((1, 2, 2, 3))):
            script.append(draw_steps(rng.choice((1, 1, 2)), is_read=False, at=10 + rng.randrange(spread)))
    is_alike = drawer.chance(0.85)
    settings = replace(
        drawer.settings,
        steps=4000,
        delay=parse_delay(rng.choice(("exponential:1", "exponential:2"))),
        pause=parse_delay("0"),
        late=rng.choice((0.7, 1.0) if is_alike else (0.3, 0.5)),
        late_alike=is_alike,
        lateness=rng.choice((25.0, 90.0, 1500.0, 1500.0)),
        duplicate=0.3 if drawer.chance(0.15) else 0.0,
    )
    if drawer.chance(0.25):
        crashes = [(rng.choice(nodes), rng.randrange(12, 60)) for _ in range(rng.randint(1, 3))]
        faults = tuple(CrashFault(node, at, at + 1) for node, at in crashes)
        settings = replace(settings, faults=faults, patience=rng.choice((30.0, 150.0)))
    return with_script(settings, script)


def draw_shifting_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which each operation reaches other nodes than the one before, and may lose them half-way.

    Faults at random times rarely fall between two phases of an operation, and even more rarely leave the next
    operation with just the nodes that have missed it.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "shifting")
    rng, exercise, nodes = drawer.rng, drawer.exercise, drawer.nodes
    drawer.use_unusual_values()
    home = rng.choice((nodes[0], nodes[-1], rng.choice(nodes)))
    loyalty, hazard = rng.choice((0, 0.5, 0.9)), rng.choice((0.5, 0.9))
    # The next operation starts while this one waits, after its first timeout, after its last, or much later.
    gaps = rng.choice(((350,), (130, 350), (20, 130), (20, 20, 130), (20, 350), (20, 350, 350, 7000)))
    kinds = rng.choice((["cut"], ["cut"], ["slow"], ["cut", "crash"], ["cut", "slow", "crash", "pause"]))
    majority, length = len(nodes) // 2 + 1, rng.randint(3, 7)
    faults = drawer.draw_clocks(has_speeds=True)
    steps: list[ScriptStep] = []
    at, holders, is_fresh = 10, [home], False
    for place in range(length):
        is_read = place >= length - 2 or drawer.chance(0.7 if is_fresh else 0.4 if place else 0.1)
        # An operation seeks the nodes that hold the latest update, avoids them, or takes any.
        bias = rng.choice((-1, -1, 1, 1, 0) if is_fresh else (-1, 1, 1, 1, 0, 0))
        order = sorted(nodes, key=lambda node: (node in holders) * bias + rng.random())
        node = home if not is_read and drawer.chance(loyalty) else rng.choice(order[:majority])
        needed = (node, "n1") if not is_read and exercise.has_sequencer else (node,)
        order.sort(key=lambda other: (other != node, other not in needed))
        steps.append(drawer.draw_step(node, is_read=is_read, at=at))
        until = at + rng.choice(gaps)
        reached = order[: majority if drawer.chance(0.8) else len(nodes)]
        if "cut" in kinds:
            faults += drawer.cut_off(order[len(reached) :], at - 1, until - 1)
        else:
            faults += _hold_back(drawer, [node], order[len(reached) :], at - 1, until - 1)
        if drawer.chance(hazard / 4 if is_read else hazard):
            reached = reached[: rng.choice((1, majority - 1, rng.randrange(1, majority)))]
            # A message takes about two steps, and most solutions store something with their third.
            hop = rng.choice((0, 1, 2, 2, 2, 2, 3, 4))
            faults += _interrupt(drawer, rng.choice(kinds), reached, at + 2 * hop, until - 1)
        at, holders, is_fresh = until, holders if is_read else reached, not is_read
    settings = replace(
        drawer.settings,
        steps=at + 2 * RESPONSE_STEPS,
        delay=parse_delay(rng.choice(("2", "lognormal:2:0.05", "lognormal:2:0.05", "1:3"))),
        pause=parse_delay("0"),
        duplicate=0.7 if drawer.chance(0.15) else 0.0,
        faults=tuple(faults),
    )
    return with_script(settings, [steps] if exercise.max_clients == 1 else [[step] for step in steps])


def _hold_back(
    drawer: WorldDrawer, senders: Sequence[str], recipients: Sequence[str], at: float, until: float
) -> list[Fault]:
    """Delay the messages in one direction for so long that they arrive during later operations."""
    factors = (15, 60, 150, 300)
    return [
        SlowLinkFault(sender, to, at, until, drawer.rng.choice(factors))
        for sender in senders
        for to in recipients
    ]


def _interrupt(drawer: WorldDrawer, kind: str, group: Sequence[str], at: float, until: float) -> list[Fault]:
    """Keep the messages of about step `at` within `group`, which starts with their sender."""
    rest = [node for node in drawer.nodes if node not in group]
    if kind == "cut":
        return drawer.cut_off(rest, at + 1, until)
    if kind == "pause":
        return [PauseFault(group[0], at + 1, until + drawer.rng.choice((10, 400)))]
    if kind == "crash":
        return [
            CrashFault(node, at + 1, at + 4) for node in drawer.rng.choice((group[:1], rest, drawer.nodes))
        ]
    senders, recipients = (group[:1], rest) if drawer.chance(0.7) else (rest, group[:1])
    return _hold_back(drawer, senders, recipients, at - 1, until)


def draw_timeout_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run in which one phase of an update times out, while another client keeps calling.

    This exposes what a solution does after a timeout: it may repeat or undo an update that others have seen.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "timeout")
    rng, nodes = drawer.rng, drawer.nodes
    drawer.use_unusual_values()
    majority, home = len(nodes) // 2 + 1, rng.choice((nodes[0], rng.choice(nodes)))
    others = rng.sample([node for node in nodes if node != home], len(nodes) - 1)
    script = [[drawer.draw_step(home, is_read=False, at=30)], []]
    if drawer.chance(0.3):  # An earlier update, or a rival.
        script.append([drawer.draw_step(rng.choice(nodes), is_read=False, at=rng.choice((0, 30)))])
    # A message takes about two steps. Either the requests of the phase go missing, or their responses.
    loses_responses = drawer.chance(0.4)
    moment = 30 + 2 * (rng.choice((0, 2, 2, 2, 2, 4)) + loses_responses)
    unreached = others[rng.choice((0, majority - 2)) :]
    links = [(node, home) if loses_responses else (home, node) for node in unreached]
    factor = rng.choice((70, 10_000, 10_000))
    faults: list[Fault] = [SlowLinkFault(sender, to, moment - 1, moment + 1, factor) for sender, to in links]
    at = 45 + rng.choice((0, 0, 0, 0, 0, 60, 7000))
    read_share, has_partitions = rng.choice((0.6, 0.6, 1)), not loses_responses or drawer.chance(0.3)
    calls, spacing = rng.choice(((1, 20), (1, 110), (2, 50), (3, 35)))
    for place in range(max(6 // calls, 3)):
        order = rng.sample(nodes, len(nodes))
        if not place and drawer.chance(0.8):  # The first operations are likely to see the update.
            order = [home, *others]
        reached = order[:majority] if has_partitions else order
        faults += drawer.cut_off(order[len(reached) :], at - 1, at + calls * spacing - 1)
        for _ in range(calls):
            script[1].append(drawer.draw_step(rng.choice(reached), is_read=drawer.chance(read_share), at=at))
            at += spacing
    script[1].append(drawer.draw_step(rng.choice(nodes), is_read=True, at=at))
    settings = replace(
        drawer.settings,
        steps=at + 2 * RESPONSE_STEPS,
        delay=parse_delay("lognormal:2:0.05"),
        pause=parse_delay("0"),
        faults=tuple(faults),
    )
    return with_script(settings, script)


def draw_spreading_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run of a converging exercise in which faults hit each update while it spreads.

    The time to converge starts with the last update or fault, so a solution gets exactly twenty seconds.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "spreading")
    rng, nodes = drawer.rng, drawer.nodes
    drawer.use_unusual_values()
    home = rng.choice(nodes)
    scale, loyalty = rng.choice((10, 60, 130, 300)), rng.choice((0, 0.7))
    kinds = rng.sample(("cut", "crash", "crash", "slow", "pause", "none"), rng.randint(1, 3))
    faults = drawer.draw_clocks(has_speeds=False)
    script: list[list[ScriptStep]] = [[]]
    at = end = rng.randrange(1, 500)
    for _ in range(rng.choice((1, 2, 3, 4, 6, 9))):
        node = home if drawer.chance(loyalty) else rng.choice(nodes)
        script.append([drawer.draw_step(node, is_read=False, at=at)])
        start = max(at + rng.randint(-scale // 2, 2 * scale), 1)
        until, kind = start + rng.randint(1, 3 * scale), rng.choice(kinds)
        victim = rng.choice((node, nodes[0], nodes[-1], rng.choice(nodes)))
        if kind == "cut":
            faults.append(PartitionFault(drawer.draw_groups(), start, until))
        elif kind == "crash":
            until = rng.choice((start + 1, until))
            faults += [CrashFault(other, start, until) for other in rng.choice(([victim], [victim], nodes))]
        elif kind == "pause":
            faults.append(PauseFault(victim, start, until))
        elif kind == "slow":
            links = [(victim, other)[:: rng.choice((1, -1))] for other in nodes if other != victim]
            faults += [SlowLinkFault(sender, to, start, until, 50) for sender, to in links]
            until += 50 * 10  # The fault lasts until its last message has arrived.
        end = max(end, at + 1, 0 if kind == "none" else until)
        script[0] += [
            drawer.draw_step(rng.choice((victim, rng.choice(nodes))), is_read=True, at=moment)
            for moment in sorted((at + 1, min(until + 1, end)))
        ]
        at += rng.randint(0, 4 * scale)
    settings = replace(
        drawer.settings,
        steps=end + 1,
        pause=parse_delay("0"),
        duplicate=0.5 if drawer.chance(0.2) else 0.0,
        faults=tuple(faults),
        answered=True,
    )
    return with_script(settings, script)


def draw_in_flight_world(name: str, file: str, sizes: Sequence[int], seed: int) -> Settings:
    """Draw a run of the exercise without faults in which messages outlast their write or their sender.

    No request to a running node may time out. Only one-way messages can therefore be very late, and those
    that a node sends just before it crashes.
    """
    drawer = WorldDrawer(name, file, sizes, seed, "in flight")
    rng, nodes = drawer.rng, drawer.nodes
    drawer.use_unusual_values()
    victim = rng.choice((nodes[0], nodes[-1], rng.choice(nodes)))
    targets = nodes + [victim] * rng.choice((0, 2 * len(nodes)))
    earlier = rng.choice((0, 1, 2, 4, 12, 40))
    steps = [drawer.draw_step(rng.choice(targets), is_read=drawer.chance(0.3)) for _ in range(earlier)]
    at = 50 * earlier + 10
    steps.append(drawer.draw_step(rng.choice(targets), is_read=False, at=at))
    faults, running = drawer.draw_clocks(has_speeds=False), nodes
    settings = replace(drawer.settings, delay=parse_delay("1:3"), pause=parse_delay("0"), answered=True)
    is_late = drawer.chance(0.4)
    if is_late:  # A solution may wait for such messages, so it owes no response.
        lateness = rng.choice((60.0, 250.0, 250.0, 900.0))
        settings = replace(settings, late=1.0, late_one_way=True, lateness=lateness, answered=False)
    if len(nodes) > 2 and drawer.chance(0.7):
        start, at = at, at + rng.randint(3, 20)
        running = [node for node in nodes if node != victim]
        faults.append(CrashFault(victim, at))
        if not is_late:
            slowed = rng.choice((running, running, rng.sample(running, rng.randrange(len(running)))))
            faults += [
                SlowLinkFault(victim, to, rng.choice((start, start, at - 3)), at, 120) for to in slowed
            ]
    steps += drawer.draw_probes(running, at + 1)
    for _ in range(rng.choice((0, 1, 2))):
        steps.append(drawer.draw_step(rng.choice(running), is_read=False))
        steps += drawer.draw_probes(running, at + rng.choice((0, 300, 1000)))
    return with_script(replace(settings, steps=at + 10 * RESPONSE_STEPS, faults=tuple(faults)), [steps])
