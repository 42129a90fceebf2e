"""What the events of a Docker Engine mean for the containers of a fleet."""

from typing import Any

import pytest

from loadbalancer.backends.docker.containers.events import (
    ContainerEvent,
    ContainerEventKind,
    get_stop_signals,
    parse_event,
)

LABEL = "loadbalancer.fleet=shop"


def make_event(
    action: str, kind: str = "container", fleet: str = "shop", **attributes: str
) -> dict[str, Any]:
    """Return an event as an engine sends it."""
    labels = {"loadbalancer.fleet": fleet} if kind == "container" else {}
    return {"Type": kind, "Action": action, "Actor": {"ID": "c1", "Attributes": {**labels, **attributes}}}


@pytest.mark.parametrize(
    ("raw_event", "expected"),
    [
        (make_event("die", exitCode="137"), ContainerEvent("c1", ContainerEventKind.EXITED, 137)),
        (make_event("kill", signal="15"), ContainerEvent("c1", ContainerEventKind.SIGNALLED, 15)),
        (make_event("oom"), ContainerEvent("c1", ContainerEventKind.OUT_OF_MEMORY)),
        (make_event("health_status: unhealthy"), ContainerEvent("c1", ContainerEventKind.HEALTH_CHANGED)),
        (make_event("health_status: healthy"), ContainerEvent("c1", ContainerEventKind.HEALTH_CHANGED)),
        (make_event("health_status"), ContainerEvent("c1", ContainerEventKind.HEALTH_CHANGED)),
        (make_event("pause"), ContainerEvent("c1", ContainerEventKind.PAUSED)),
        (make_event("unpause"), ContainerEvent("c1", ContainerEventKind.RESUMED)),
        (make_event("die", fleet="another", exitCode="1"), None),
        (
            make_event("disconnect", "network", container="c2"),
            ContainerEvent("c2", ContainerEventKind.DISCONNECTED),
        ),
        (make_event("disconnect", "network"), None),
        (make_event("connect", "network", container="c2"), None),
    ],
)
def test_parses_container_events(raw_event: dict[str, Any], expected: ContainerEvent | None) -> None:
    assert parse_event(raw_event, LABEL) == expected


@pytest.mark.parametrize(
    ("stop_signal", "signals"),
    [
        (None, {2, 3, 15}),
        ("", {2, 3, 15}),
        ("SIGQUIT", {2, 3, 15}),
        ("SIGWINCH", {2, 3, 15, 28}),
        ("usr1", {2, 3, 15, 10}),
        ("28", {2, 3, 15, 28}),
        ("nonsense", {2, 3, 15}),
    ],
)
def test_image_stop_signal_counts_as_termination(stop_signal: str | None, signals: set[int]) -> None:
    assert get_stop_signals(stop_signal) == signals
