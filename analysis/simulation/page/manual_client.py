"""A client that sends the requests that the user chooses, for any algorithm.

Only the algorithm's client class knows how to build a request. Like a script, this module therefore lets that
class draw random operations, and discards those that the user did not ask for.
"""

from collections import Counter
from contextlib import closing, suppress
from typing import Any

from analysis.simulation.clients import Client
from analysis.simulation.script import MAX_DRAWS, ScriptedClient, ScriptStep
from analysis.simulation.settings import Role
from analysis.simulation.world import World
from server.cluster.node import NoAnswerError


class ManualClient(ScriptedClient):
    """Mixin that makes a client class send one request each time that it runs."""

    is_busy = False

    def prepare(self, node: str, kind: str) -> None:
        """Set the request of the next run."""
        self._step, self._keys = ScriptStep(node, kind, value=0, at=0), []
        self.is_busy = True

    async def run(self) -> None:
        try:
            with suppress(NoAnswerError):
                await self._take_step()
        finally:
            self.is_busy = False

    async def call(self, name: str, message: Any, **kwargs: Any) -> Any:
        """Call an operation without retries, which would go to nodes other than the chosen one."""
        return await super().call(name, message, **{**kwargs, "tries": 1})

    async def wait_for_turn(self) -> None:
        """Send at once."""

    def _set_last_value(self, value: int) -> None:
        """Keep the counter that the other clients use, so that no value is written twice."""


def create_manual_client(world: World) -> ManualClient:
    """Return a client of the world's algorithm, with the next free ID."""
    client_class: type[ManualClient] = type("Client", (ManualClient, world.algorithm.client), {})
    return client_class(world, f"c{len(world.clients) + 1}", Role.BOTH)


class _OperationDrawnError(Exception):
    """Ends an operation before its request is sent."""


class _ProbingClient(Client):
    """Mixin that collects the kinds of operations with which a client class can begin."""

    drawn_kinds: Counter[str]

    async def run(self) -> None:
        for draw in range(MAX_DRAWS):
            self.rng.seed(draw)
            with suppress(_OperationDrawnError):
                await self.operate()

    async def call(self, name: str, message: Any, **kwargs: Any) -> Any:
        self.drawn_kinds[name] += 1
        raise _OperationDrawnError


def list_request_kinds(world: World) -> list[str]:
    """Return the operations that a manual client can call, such as `read`, the most common first."""
    # A script fixes its values in advance, so another client could write one of them a second time.
    if world.settings.script:
        return []

    # Drawing an operation uses up values, so it happens in another world, whose nodes never start.
    with closing(World(world.settings, world.algorithm)) as scratch:
        client = type("Client", (_ProbingClient, world.algorithm.client), {})(scratch, "c1", Role.BOTH)
        client.drawn_kinds = Counter()
        scratch.run_client(client)
        scratch.run_until(world.settings.steps)
    return [kind for kind, _ in client.drawn_kinds.most_common()]
