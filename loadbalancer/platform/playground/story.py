"""The playground's sentences: what the user has done, and what the load balancer has done about it.

A sentence is written here at the moment of its event, and never announces what comes next. So all pages show
the same sentences with the same times, however often they reconnect.
"""

import asyncio
from bisect import insort
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Literal
from weakref import WeakKeyDictionary

from loadbalancer.config.options.requests import RequestOptions
from loadbalancer.fleet.model.instance import InstancePhase
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_health import count_missed_heartbeats
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.fleet.rules.exit_reasons import strip_log_tail
from loadbalancer.platform.playground.choices import get_choice_name
from loadbalancer.platform.playground.clicked_faults import ClickedFaults
from loadbalancer.platform.playground.faults import Fault
from loadbalancer.routing.policy_table import describe_policy
from loadbalancer.util.clock_and_random import wall_time

MAX_STEPS = 40
"""The page lists only the last few steps, but marks those of half a minute in its charts."""

Level = Literal["good", "warn", "bad", "busy"]


@dataclass(frozen=True, slots=True)
class Step:
    """One sentence of the story.

    Args:
        kind: The name of the event, the fault or the control.
        label: Marks the step in a chart, unless it is empty.
        hostname: The replica that the step concerns, or empty if it concerns all.
        time: The Unix time.
        at: The event loop time, which the charts use.
    """

    kind: str
    level: Level
    text: str
    label: str = ""
    hostname: str = ""
    time: float = field(default_factory=wall_time)
    at: float = field(default_factory=lambda: asyncio.get_running_loop().time())


class Story:
    """The latest steps, oldest first. Implements `ReplicaObserver`."""

    def __init__(self) -> None:
        self.clicked_faults = ClickedFaults()
        self.on_clicked_crash: Callable[[Replica], None] = lambda replica: None
        self.steps: list[Step] = []
        self.ejections: WeakKeyDictionary[Replica, Step] = WeakKeyDictionary()
        """The step of each replica's latest ejection, which may last longer than `steps` reaches back."""

    def add(self, step: Step) -> None:
        # Only a replica's latest count of missed heartbeats is kept, so that their cause stays in view.
        if step.kind == "missed":
            previous = next((old for old in reversed(self.steps) if old.hostname == step.hostname), None)
            if previous is not None and previous.kind == "missed":
                self.steps.remove(previous)

        insort(self.steps, step, key=attrgetter("at"))
        del self.steps[:-MAX_STEPS]

    def on_replica_event(self, event: str, replica: Replica, reason: str | None = None) -> None:
        if replica.is_worker:
            return

        # A reason is written for an operator, and may suggest options. A learner's own fault needs none.
        fault = self.clicked_faults.attribute(event, replica, reason or "")
        if fault == "crash":
            self.on_clicked_crash(replica)
        if fault is not None and event == "down":
            self.add(_describe_clicked_down(replica.hostname, fault))
        elif step := describe_event(event, replica, strip_log_tail(reason or "")):
            self.add(step)
            if event == "ejected":
                self.ejections[replica] = step


def describe_event(event: str, replica: Replica, cause: str) -> Step | None:
    """Describe an event of a replica, which is already in its new state."""
    name = replica.hostname
    step = partial(Step, event, hostname=name)

    match event:
        case "missed" if count_missed_heartbeats(replica) > 1:
            return step("warn", f"{name} missed {count_missed_heartbeats(replica)} heartbeats in a row.")
        case "missed" if count_missed_heartbeats(replica):
            return step("warn", f"{name} missed a heartbeat.")
        case "down":
            return step("bad", f"{name} went down ({cause}), so the load balancer stopped using it.", "down")
        case "starting" if replica.is_recovering:
            return step("busy", f"The load balancer started a replacement for {name}.")
        case "starting":
            return step("busy", f"The load balancer began to add {name}.")
        case "up":
            return step("good", *_describe_up(replica))
        case "load":
            return step(*_describe_load(replica, cause))
        case "hung":
            return step("warn", f"The old {name} never responded again, so the load balancer gave it up.")
        case "ejected":
            return step("bad", f"{name} was {cause}.", "ejected")
        case "readmitted":
            return step("busy", f"The ejection of {name} ended.", "back")
        case "replaced":
            return step("good", f"A new {name} was ready, so the load balancer switched to it.", "replaced")
        case "gone":
            return step("busy", f"The load balancer removed {name}.")
        case _:
            return None


def _describe_clicked_down(name: str, fault: Fault) -> Step:
    if fault == "crash":
        text = f"The load balancer noticed that {name} had crashed, and stopped using it."
    else:
        text = f"The load balancer took the frozen {name} for dead, and stopped using it."
    return Step("down", "bad", text, "down", name)


def _describe_up(replica: Replica) -> tuple[str, str]:
    name, instances = replica.hostname, replica.live_instances

    if any(instance.phase is InstancePhase.SIDELINED for instance in instances):
        if replica.serving_instance is instances[0]:
            return f"The old {name} responded again, so the load balancer returned to it.", "back"
        return f"A temporary replacement took over from the silent {name}.", "replaced"

    if replica.restarts or replica.swap_count:
        return f"A new {name} passed its first heartbeat, and took the old one's place.", "replaced"
    return f"{name} passed its first heartbeat, and joined the rotation.", "joined"


def _describe_load(replica: Replica, cause: str) -> tuple[Level, str, str]:
    name = replica.hostname

    if replica.load is ReportedLoad.BUSY:
        return "bad", f"{name} kept missing heartbeats, so the load balancer took it out of rotation.", "out"
    if replica.load is ReportedLoad.NORMAL:
        return "good", f"{name} passed a heartbeat again.", "back"
    return "warn", f"The load balancer lowered the share of {name}: {cause}.", ""


def describe_fault(name: str, fault: Fault) -> Step:
    """Describe a click on one of a replica's buttons."""
    step = partial(Step, fault, hostname=name)

    match fault:
        case "crash":
            return step("warn", f"You crashed {name}.")
        case "freeze":
            return step("warn", f"You froze {name}, so that it runs but responds to nothing.", "frozen")
        case "slow":
            return step("warn", f"You slowed down the requests of {name}, but not its heartbeats.", "slowed")
        case "fail":
            return step("warn", f"You made {name} fail its requests, but not its heartbeats.", "failing")
        case "none":
            return step("good", f"You healed {name}.", "healed")


def describe_routing_changes(before: RequestOptions, after: RequestOptions) -> list[Step]:
    """Describe each difference between two sets of options that the page can cause."""
    steps = []

    if after.policy != before.policy:
        policy = describe_policy(after.policy)
        steps.append(Step("policy", "busy", f"You chose {policy.name}, which {policy.summary}.", policy.name))

    if after.ring != before.ring:
        ring = get_choice_name(after.ring)
        steps.append(Step("ring", "busy", f"You chose the ring {ring}.", ring))

    if after.load_factor and not before.load_factor:
        text = f"You bounded each replica's load at {after.load_factor:g} times the average."
        steps.append(Step("bounded", "busy", text, "bound"))
    elif before.load_factor and not after.load_factor:
        steps.append(Step("bounded", "busy", "You turned the load bound off.", "no bound"))

    if after.hedge_after and not before.hedge_after:
        text = "You turned on hedging, which sends a slow request to a second replica too."
        steps.append(Step("hedging", "busy", text, "hedging"))
    elif before.hedge_after and not after.hedge_after:
        steps.append(Step("hedging", "busy", "You turned hedging off.", "no hedging"))

    return steps
