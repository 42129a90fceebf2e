"""A run in which the user can intervene.

The settings and the interventions determine a run. To rewind one, the page therefore starts another with the
same interventions, and advances that to the earlier step.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import click

from analysis.simulation import run
from analysis.simulation.algorithm import Algorithm
from analysis.simulation.faults import Storage
from analysis.simulation.page.manual_client import ManualClient, create_manual_client
from analysis.simulation.settings import Settings
from analysis.simulation.trace import TraceEvent, TraceRecorder

MAX_MANUAL_CLIENTS = 3
"""Maximum number of the user's requests in progress. Each adds a client to the drawing."""


class Intervention(NamedTuple):
    """What the user did at a step: a `request`, or a call of the `World` method with that name."""

    at: float
    name: str
    arguments: dict[str, Any]


class LiveRun:
    """A started world with its trace. Each of the `interventions` is repeated when its step is reached."""

    def __init__(
        self, settings: Settings, algorithm: Algorithm, interventions: Sequence[Intervention]
    ) -> None:
        self.events: list[TraceEvent] = []
        self.recorder = TraceRecorder(self.events.append, keep=False, detailed=True, timeouts=True)
        self.world = run.create_world(settings, algorithm, self.recorder)
        self.check = run.resolve_check(settings, self.world.algorithm)
        self.interventions = list(interventions)
        self._applied_count = 0
        self.world.start()

    @property
    def has_ended(self) -> bool:
        return self.world.now >= self.world.settings.steps

    def advance(self, until: float) -> None:
        """Run until a step, or to the end of the run."""
        for intervention in self.interventions[self._applied_count :]:
            if min(intervention.at, self.world.settings.steps) > until:
                break
            self._apply(intervention)
        self._run_world(until)

    def intervene(self, name: str, arguments: dict[str, Any]) -> None:
        """Intervene now. This makes it another run, so the interventions at later steps are dropped.

        Raises:
            UsageError: A request cannot be sent now.
        """
        intervention = Intervention(self.world.now, name, arguments)
        earlier = self.interventions[: self._applied_count]
        self._apply(intervention)
        self.interventions = [*earlier, intervention]

    def _apply(self, intervention: Intervention) -> None:
        self._run_world(intervention.at)

        arguments = dict(intervention.arguments)
        if "storage" in arguments:
            arguments["storage"] = Storage(arguments["storage"])

        if intervention.name == "request":
            self._send_request(**arguments)
        else:
            getattr(self.world, intervention.name)(**arguments)
        self._applied_count += 1

        # The immediate effects, such as a client's message, must show while the run is paused.
        self.world.run_until(self.world.now)

    def _run_world(self, until: float) -> None:
        self.world.run_until(min(until, self.world.settings.steps))
        if self.has_ended and self.check == "converges" and self.world.clients_go_on:
            self.world.settle(self.world.settings.settle)

    def _send_request(self, node: str, kind: str) -> None:
        if self.has_ended:
            raise click.UsageError("The run has ended. Rewind it to send a request.")

        clients = [client for client in self.world.clients.values() if isinstance(client, ManualClient)]
        idle = [client for client in clients if not client.is_busy]
        if not idle and len(clients) >= MAX_MANUAL_CLIENTS:
            raise click.UsageError(
                f"{len(clients)} of your requests are in progress. Resume the run until one has ended."
            )

        client = idle[0] if idle else create_manual_client(self.world)
        client.prepare(node, kind)
        self.world.run_client(client)
