"""The `likes` scenario, which checks the like counts that concurrent clients see.

All replicas must end up with the counts that were acknowledged to the clients. Some topics get only likes, so
no client may ever see their counts decrease. The other topics get both likes and unlikes.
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

TOPICS = 4
READ_FRACTION = 0.5
"""The fraction of requests that are reads."""


class _Run:
    def __init__(self, options: ScenarioOptions) -> None:
        self.options = options
        self.observations = ClientObservations()
        self.run_id = uuid.uuid4().hex[:8]
        self.likes: Counter[str] = Counter()
        """Acknowledged likes minus acknowledged unlikes, by topic."""
        self.unresolved: dict[int, Counter[str]] = {+1: Counter(), -1: Counter()}
        """Counts by topic of the likes (key +1) and unlikes (key -1) whose outcome is unknown."""

    async def run_clients(self, base: str, http: aiohttp.ClientSession, until: float) -> None:
        await asyncio.gather(*(self._run_client(n, base, http, until) for n in range(self.options.clients)))

    async def _run_client(self, number: int, base: str, http: aiohttp.ClientSession, until: float) -> None:
        rng = random.Random(self.options.seed * 1000 + number)
        session = ScenarioSession(base, http, self.observations)
        seen: Counter[str] = Counter()
        own_likes: Counter[str] = Counter()
        while time.monotonic() < until:
            topic = f"{self.run_id}-{rng.randrange(TOPICS)}"
            allows_unlikes = topic.endswith(("-0", "-1"))
            if rng.random() < READ_FRACTION:
                reply = await session.request("GET", f"/likes/{topic}")
            else:
                change = -1 if allows_unlikes and own_likes[topic] > 0 and rng.random() < 0.5 else 1
                reply = await session.request("POST" if change > 0 else "DELETE", f"/likes/{topic}")
                if reply.status == 0:
                    self.unresolved[change][topic] += 1
                elif reply.status < 300:
                    self.likes[topic] += change
                    own_likes[topic] += change
                    seen[topic] += change > 0 and not allows_unlikes
            status, message = reply.status, reply.message
            if status >= 400:
                self.observations.violations.append(f"status {status}: {message}")
            elif status and not allows_unlikes:
                if message["likes"] < seen[topic]:
                    wrong = f"session {number} saw {message['likes']} likes of {topic} after {seen[topic]}"
                    self.observations.violations.append(wrong)
                seen[topic] = max(seen[topic], message["likes"])
            await wait_think_time(rng, self.options.pause)

    def count_mismatches(self, states: list[dict[str, Any]]) -> int:
        """Count the (replica, topic) pairs with a wrong final like count, and record a violation for each.

        Likes and unlikes with an unknown outcome may or may not be included in a correct count.
        """
        wrong = 0
        for state in states:
            for topic in (f"{self.run_id}-{number}" for number in range(TOPICS)):
                lower_bound = self.likes[topic] - self.unresolved[-1][topic]
                upper_bound = self.likes[topic] + self.unresolved[+1][topic]
                count = state["counts"].get(topic, 0)
                if not max(lower_bound, 0) <= count <= upper_bound:
                    self.observations.violations.append(
                        f"{state['id']} shows {count} of {topic}, not {lower_bound} to {upper_bound}"
                    )
                    wrong += 1
        return wrong


async def run(options: ScenarioOptions) -> dict[str, Any]:
    state = _Run(options)
    figures, states = await run_replicated_workload("likes", options, state.observations, state.run_clients)
    differing = max(len({replica_state["digest"] for replica_state in states}) - 1, 0)
    return {
        **figures,
        "replicas in the end": len(states),
        "replicas that differ": differing,
        "counters that are wrong": state.count_mismatches(states),
        "violations": state.observations.violations,
    }


def guarantees_hold(result: dict[str, Any]) -> bool:
    return not has_violations(result)
