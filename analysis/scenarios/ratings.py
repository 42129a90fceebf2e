"""The `ratings` scenario: checks causal consistency, and that the replicas converge once writes stop.

Each key has a single writer, which never repeats a value: it rates a film, updates the rating nine times,
deletes it, and moves on to the next film. Every value that is read therefore identifies its write.
"""

import asyncio
import random
import time
import uuid
from collections import Counter
from typing import Any

import aiohttp

from analysis.scenarios import ScenarioOptions
from analysis.scenarios.replicated import has_violations, run_replicated_workload
from analysis.scenarios.sessions import ClientObservations, ScenarioSession, wait_think_time
from analysis.simulation.checkers.causal import check, check_final
from analysis.simulation.checkers.history import Operation

RATING_VALUES = 10
"""The number of distinct rating values."""
READ_FRACTION = 0.6
"""The fraction of requests that are reads."""


class _Run:
    def __init__(self, options: ScenarioOptions) -> None:
        self.options = options
        self.observations = ClientObservations()
        self.run_id = uuid.uuid4().hex[:8]
        self.history: list[Operation] = []
        self.writes = Counter[int]()
        """Each client's position in its sequence of writes, which determines the next film and rating."""

    def key(self, writer: int, write: int) -> str:
        return f"{self.run_id}-{writer}/movie-{write // (RATING_VALUES + 1)}"

    async def run_clients(self, base: str, http: aiohttp.ClientSession, until: float) -> None:
        sessions = [ScenarioSession(base, http, self.observations) for _ in range(self.options.clients)]
        await asyncio.gather(*(self._run_client(n, session, until) for n, session in enumerate(sessions)))
        for verdict in (
            check(self.history),
            check_final(self.history, await self._read_final_values(sessions)),
        ):
            self.observations.violations += [verdict.reason] if not verdict else []

    async def _read_final_values(self, sessions: list[ScenarioSession]) -> dict[Any, Any]:
        """Return the final rating of every key in the history, or None for a key without a rating.

        The reads carry the causal labels of all clients, so they must reflect every acknowledged write.
        """
        reader = sessions[0]
        reader.label = ", ".join(filter(None, (session.label for session in sessions)))
        return {
            key: await self._read(reader, key)
            for key in sorted({str(operation.key) for operation in self.history})
        }

    async def _read(self, session: ScenarioSession, key: str) -> float | None:
        reply = await session.request("GET", f"/ratings/{key}")
        return float(reply.message["rating"]) if reply.status == 200 else None

    async def _run_client(self, number: int, session: ScenarioSession, until: float) -> None:
        rng = random.Random(self.options.seed * 1000 + number)
        while time.monotonic() < until:
            if rng.random() < READ_FRACTION:
                writer = rng.randrange(self.options.clients)
                key = self.key(writer, max(self.writes[writer] - rng.randrange(3), 0))
                reply = await session.request("GET", f"/ratings/{key}")
                if reply.status:
                    seen = float(reply.message["rating"]) if reply.status == 200 else None
                    done = Operation(f"{number}", "read", None, seen, reply.start, reply.end, key)
                    self.history.append(done)
            else:
                await self._write(number, session)
            await wait_think_time(rng, self.options.pause)

    async def _write(self, number: int, session: ScenarioSession) -> None:
        """Send the next write of client `number`. If the outcome is unknown, skip to the next film."""
        write = self.writes[number]
        step, key = write % (RATING_VALUES + 1), self.key(number, write)
        rating = (step + 1) / 2 if step < RATING_VALUES else None
        method = "DELETE" if rating is None else "PUT" if step else "POST"
        reply = await session.request(
            method, f"/ratings/{key}", None if rating is None else {"rating": rating}
        )
        kind = "delete" if rating is None else "write"
        self.history.append(Operation(f"{number}", kind, rating, None, reply.start, reply.end, key))
        if reply.status and reply.status != (201 if method == "POST" else 200):
            self.observations.violations.append(
                f"{method} of {key} has status {reply.status}: {reply.message}"
            )
        self.writes[number] += 1 if reply.status else RATING_VALUES + 1 - step


async def run(options: ScenarioOptions) -> dict[str, Any]:
    state = _Run(options)
    stats, states = await run_replicated_workload("ratings", options, state.observations, state.run_clients)
    return {
        **stats,
        "replicas in the end": len(states),
        "replicas that differ": max(len({replica_state["digest"] for replica_state in states}) - 1, 0),
        "bytes of each value": sorted({replica_state["bytes"] for replica_state in states}),
        "violations": state.observations.violations,
    }


def guarantees_hold(result: dict[str, Any]) -> bool:
    return not has_violations(result)
