"""Parses Docker Engine events for the containers of a fleet. No I/O.

Events are filtered by fleet label here, because a label filter in the engine would also drop network events,
which lack that label.
"""

import json
import math
import signal
from dataclasses import dataclass, replace
from enum import Enum, auto

from loadbalancer.backends.docker.engine_types import EngineEvent

EVENT_FILTERS = json.dumps(
    {
        "type": ["container", "network"],
        "event": ["die", "oom", "health_status", "kill", "pause", "unpause", "disconnect"],
    }
)
"""The `filters` parameter of Docker's events endpoint, which selects the event types that `parse_event`
handles.
"""


class ContainerEventKind(Enum):
    """What happened to a container, according to a Docker event."""

    EXITED = auto()
    """The main process exited. `number` is the exit code."""
    OUT_OF_MEMORY = auto()
    """The OOM killer killed a process in the container."""
    HEALTH_CHANGED = auto()
    """The `HEALTHCHECK` status changed."""
    SIGNALLED = auto()
    """`docker stop` or `docker kill` sent a signal. `number` is the signal number."""
    PAUSED = auto()
    RESUMED = auto()
    DISCONNECTED = auto()
    """The container was disconnected from a network."""


@dataclass(frozen=True, slots=True)
class ContainerEvent:
    """A parsed container event.

    Args:
        container: The container id.
        number: The exit code or the signal number, depending on `kind`.
        time: The Unix time on the engine's clock. An event without one counts as the newest.
    """

    container: str
    kind: ContainerEventKind
    number: int = 0
    time: float = math.inf


_KIND_BY_ACTION = {
    "oom": ContainerEventKind.OUT_OF_MEMORY,
    "health_status: healthy": ContainerEventKind.HEALTH_CHANGED,
    "health_status: unhealthy": ContainerEventKind.HEALTH_CHANGED,
    "health_status": ContainerEventKind.HEALTH_CHANGED,  # Podman gives the status in a field of its own.
    "pause": ContainerEventKind.PAUSED,
    "unpause": ContainerEventKind.RESUMED,
}


def parse_event(event: EngineEvent, label: str) -> ContainerEvent | None:
    """Parse a Docker event. Return None if it concerns another fleet's container or is of a type that is not
    handled.

    Network events do not identify the fleet, so a disconnect is returned for any container.

    Args:
        label: The label of the fleet's containers, as `name=value`.
    """
    parsed = _parse_action(event, label)
    return parsed and replace(parsed, time=event.get("timeNano", math.inf) / 1e9)


def _parse_action(event: EngineEvent, label: str) -> ContainerEvent | None:
    action, actor = event["Action"], event["Actor"]
    attributes = actor.get("Attributes") or {}
    if event["Type"] == "network":
        container = attributes.get("container", "")
        return (
            ContainerEvent(container, ContainerEventKind.DISCONNECTED)
            if action == "disconnect" and container
            else None
        )
    name, _, value = label.partition("=")
    if attributes.get(name) != value:
        return None
    if action == "die":
        return ContainerEvent(actor["ID"], ContainerEventKind.EXITED, int(attributes.get("exitCode", 0)))
    if action == "kill":
        return ContainerEvent(actor["ID"], ContainerEventKind.SIGNALLED, int(attributes.get("signal", 0)))
    kind = _KIND_BY_ACTION.get(action)
    return ContainerEvent(actor["ID"], kind) if kind is not None else None


def get_stop_signals(stop_signal: str | None) -> frozenset[int]:
    """Return the signals that ask a container to shut down gracefully: SIGTERM, SIGINT, SIGQUIT and its own
    stop signal.

    SIGKILL is excluded because it terminates the program immediately, and SIGHUP because many servers reload
    their configuration on it.

    Args:
        stop_signal: The container's stop signal, such as `SIGQUIT` or `3`. None or empty means SIGTERM.
    """
    standard = {signal.SIGTERM, signal.SIGINT, signal.SIGQUIT}
    text = (stop_signal or "").upper()
    if text.isdigit():
        return frozenset({*standard, int(text)})
    known = {member.name: member.value for member in signal.Signals}
    custom = known.get(text) or known.get(f"SIG{text}")
    return frozenset({*standard, custom} if custom else standard)
