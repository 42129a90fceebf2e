"""Scripted workloads. In `n1:write/n2:read,n3:read`, one client writes at n1 and another reads twice.

A step may specify an update's value and an earliest start time: `n1:write=7@300`. It may be repeated with
consecutive values: `n1:write=7*3` writes 7, 8 and 9.

Any client class can follow a script without knowing about it. The client generates random operations as
usual, and each one that does not match the current step is discarded before it starts (rejection sampling).
"""

import asyncio
import re
from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import count, groupby
from typing import Any, NamedTuple

from analysis.simulation.clients import Client
from server.cluster.node import NoAnswerError

MAX_DRAWS = 200
"""Maximum number of random operations to generate while looking for one that matches a script step.

The first half of these attempts accept only the first key that was generated, so that all clients contend for
the same key.
"""
STEP_PATTERN = re.compile(r"(n\d+):([\w-]+)(?:=(-?\d{1,20}))?(?:@(\d{1,8}))?(?:\*([1-9]\d{0,4}))?")
KINDS_WITH_VALUES = frozenset({"write", "broadcast", "add", "append"})
"""The operations of the exercises that take a step's value as their argument."""


class ScriptStep(NamedTuple):
    """One scripted operation: its target node, its kind, the value to write, and its earliest start time."""

    node: str
    kind: str
    value: int
    at: int


@lru_cache(maxsize=64)
def parse_script(script: str) -> dict[str, list[ScriptStep]]:
    """Parse a script into a mapping from client ID to that client's steps.

    Raises:
        ValueError: The script is invalid.
    """
    values = count(1)

    def parse_steps(text: str) -> list[ScriptStep]:
        if not (match := STEP_PATTERN.fullmatch(text)):
            raise ValueError(f"{text!r} is not a valid operation: write n1:read, or n1:write=7@300")
        step_values = count(int(match[3])) if match[3] else values
        at = int(match[4] or 0)
        return [ScriptStep(match[1], match[2], next(step_values), at) for _ in range(int(match[5] or 1))]

    return {
        f"c{n}": [step for part in text.split(",") for step in parse_steps(part)]
        for n, text in enumerate(script.split("/"), 1)
    }


def format_script(clients: Sequence[Sequence[ScriptStep]]) -> str:
    """Return the text form of a script. Clients without steps are left out."""

    def identify_series(numbered: tuple[int, ScriptStep]) -> tuple[str, str, int, int]:
        place, step = numbered
        return step.node, step.kind, step.at, step.value - place if step.kind in KINDS_WITH_VALUES else 0

    def format_steps(steps: Sequence[ScriptStep]) -> Iterator[str]:
        for _, series in groupby(enumerate(steps), identify_series):
            (_, step), *repeats = series
            value = f"={step.value}" if step.kind in KINDS_WITH_VALUES else ""
            times = f"*{len(repeats) + 1}" if repeats else ""
            yield f"{step.node}:{step.kind}{value}{f'@{step.at}' if step.at else ''}{times}"

    return "/".join(",".join(format_steps(steps)) for steps in clients if steps)


def count_operation_kinds(script: str) -> Counter[str]:
    """Count a script's operations by kind, such as `read` or `write`."""
    return Counter(step.kind for steps in parse_script(script).values() for step in steps)


class _UnscriptedOperationError(Exception):
    """The client generated an operation that does not match the current script step."""


class ScriptedClient(Client):
    """Mixin that makes a client class follow `Settings.script`. It must come first among the base classes."""

    _step: ScriptStep
    _draw: int | None
    """Number of generated operations that did not match the current script step, or None once one has
    matched.

    After a match, the remaining calls of the same `operate` invocation are all allowed.
    """
    _keys: list[Hashable]

    async def run(self) -> None:
        """Perform this client's script steps in order."""
        self._keys = []
        for step in parse_script(self.world.settings.script)[self.id]:
            self._step = step
            with suppress(NoAnswerError):
                await self._take_step()

    async def _take_step(self) -> None:
        for draw in range(MAX_DRAWS):
            self._draw = draw
            self.rng.seed(draw)
            self._set_last_value(self._step.value - 1)
            with suppress(_UnscriptedOperationError):
                return await self.operate()
        raise ValueError(f"--script: no operation of these clients begins with {self._step.kind}")

    async def call(self, name: str, message: Any, *, key: Hashable = None, **kwargs: Any) -> Any:
        """Call an operation at its scripted time.

        Raise `_UnscriptedOperationError` if the script wants another.
        """
        if self._draw is not None:
            self._keys.append(key)
            if name != self._step.kind or (key != self._keys[0] and self._draw < MAX_DRAWS // 2):
                raise _UnscriptedOperationError
            self._draw = None
        await self.wait_for_turn()
        try:
            return await super().call(name, message, key=key, **kwargs)
        finally:
            # Keep this step's later values independent of what other clients did meanwhile.
            self._set_last_value(1000 * self._step.value + 10 * self._requests)

    def _set_last_value(self, value: int) -> None:
        self.world.last_value = value

    async def wait_for_turn(self) -> None:
        """Sleep for the think time, and then until the current script step's start time."""
        await self.pause()
        await asyncio.sleep((self._step.at - self.world.now) / self.world.loop.steps_per_second)
        if not self.world.clients_go_on:
            raise asyncio.CancelledError  # The world is settling.

    async def _ask(self, message: Any, tries: int) -> Any:
        """Send a request to the node that the script step names. Each retry goes to the next node."""
        nodes = self.world.nodes[: self.world.settings.nodes]
        first = nodes.index(self._step.node)
        *earlier, last = (nodes[first:] + nodes[:first])[:tries]
        for node in earlier:
            with suppress(NoAnswerError):
                return await self._send(node, message)
            await self.wait_for_turn()
        return await self._send(last, message)
