"""Runs scenarios. All load balancers run at the same time, so that other activity affects them alike."""

import asyncio
import json
import random
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import product
from pathlib import Path

from analysis.bench.comparison import ComparisonError
from analysis.bench.sick_replicas.contenders import CONTENDERS, start_contender
from analysis.bench.sick_replicas.scenarios import Scenario
from analysis.bench.sick_replicas.static_files import EXTENSIONS, StaticFileClient
from analysis.load.generator import LoadProfile, LoadTarget, run_load
from analysis.load.record import LoadRecord, percentile

PAGES = 1000
"""The number of different paths that clients request."""

SETTLE_SECONDS = 2
"""The time before the fault, in which every load balancer sees its replicas pass a health check."""

JOIN_SECONDS = 10
"""The further time in which the peers take a late replica into rotation."""

BLOCK_AFTER_SECONDS = 2
"""The time from the start of the traffic to the blocking page, so that it meets other requests in flight."""

MAX_TOTAL_RATE = 900
"""The requests per second that the clients of all load balancers can send together without stalling."""

MAX_STALL_SHARE = 0.25
"""A stall of the clients for more than this fraction of their timeout could itself make requests fail."""


@dataclass(frozen=True)
class Outcome:
    """The requests of one run that got no 200 in time, and the latency of the others in milliseconds."""

    failed: int
    p50: float
    p99: float


Outcomes = dict[str, list[Outcome]]
"""For each load balancer, the outcome with each seed."""


@dataclass(frozen=True)
class _Site:
    """A running load balancer with its replicas."""

    scenario: Scenario
    seed: int
    fault_file: Path
    port: int


def measure(
    scenarios: Sequence[Scenario], seeds: Sequence[int], names: Sequence[str] = CONTENDERS
) -> list[Outcomes]:
    """Give every load balancer the traffic of each scenario and seed at once, and return the outcomes.

    If that would be too much traffic for the clients, the seeds run one after the other.

    Raises:
        ComparisonError: A server did not start, or the machine is too busy for a valid result.
    """
    rate = sum(scenario.rate + scenario.bad_rate for scenario in scenarios)
    rate += sum(scenario.rate * len(EXTENSIONS) for scenario in scenarios if scenario.has_static_files)
    if rate * len(names) * len(seeds) <= MAX_TOTAL_RATE:
        return _measure_at_once(scenarios, seeds, names)

    rounds = [_measure_at_once(scenarios, [seed], names) for seed in seeds]
    return [
        {name: [outcomes[name][0] for outcomes in by_seed] for name in names}
        for by_seed in zip(*rounds, strict=True)
    ]


def _measure_at_once(
    scenarios: Sequence[Scenario], seeds: Sequence[int], names: Sequence[str]
) -> list[Outcomes]:
    with ExitStack() as stack:
        sites = []
        for scenario, name, seed in product(scenarios, names, seeds):
            fault_file = Path(stack.enter_context(tempfile.TemporaryDirectory()), "fault.json")
            sites.append(
                _Site(scenario, seed, fault_file, start_contender(name, scenario, fault_file, stack))
            )

        outcomes = iter(asyncio.run(_run_all(sites)))

    return [{name: [next(outcomes) for _ in seeds] for name in names} for _ in scenarios]


async def _run_all(sites: Sequence[_Site]) -> list[Outcome]:
    # The starts are spread over a second. The requests of one seed would otherwise compete for the CPU.
    runs = asyncio.gather(
        *(_run(site, SETTLE_SECONDS + index / len(sites)) for index, site in enumerate(sites))
    )

    stall = await _measure_longest_stall(runs)
    if stall > MAX_STALL_SHARE * min(site.scenario.client_timeout for site in sites):
        raise ComparisonError(f"the clients stalled for {stall:.1f} s; try again on a calmer machine")
    return await runs


async def _measure_longest_stall(runs: asyncio.Future[list[Outcome]]) -> float:
    """Return the longest time in seconds between two turns of this task, until the runs have ended."""
    longest = 0.0
    while not runs.done():
        before = time.monotonic()
        await asyncio.sleep(0.02)
        longest = max(longest, time.monotonic() - before)
    return longest


async def _run(site: _Site, delay: float) -> Outcome:
    scenario, seed, fault_file = site.scenario, site.seed, site.fault_file
    await asyncio.sleep(delay + (JOIN_SECONDS if scenario.open_streams else 0))

    # The file appears at once, so that no replica reads half of it.
    draft = fault_file.with_suffix(".draft")
    draft.write_text(json.dumps({**scenario.fault, "started_at": time.time()}))
    draft.rename(fault_file)
    if scenario.fault_seconds is not None:
        asyncio.get_running_loop().call_later(scenario.fault_seconds, fault_file.unlink)

    record = await _send_traffic(scenario, seed, site.port)
    responses = zip(record.status, record.seconds, strict=True)
    latencies = sorted(1000 * seconds for status, seconds in responses if status == 200)
    if not latencies:
        timeout = 1000 * scenario.client_timeout
        return Outcome(scenario.requests, p50=timeout, p99=timeout)
    return Outcome(scenario.requests - len(latencies), percentile(latencies, 50), percentile(latencies, 99))


async def _send_traffic(scenario: Scenario, seed: int, port: int) -> LoadRecord:
    """Send all requests of a scenario, and return the record of those that count."""
    rng = random.Random(seed)
    requests = [_build_request(scenario, rng) for _ in range(scenario.requests)]
    target = LoadTarget("127.0.0.1", port, tls=False, path="/bad")

    uncounted = asyncio.TaskGroup()
    with closing(StaticFileClient(port, seed, scenario.client_timeout, uncounted)) as files:
        async with uncounted:
            if scenario.bad_rate:
                bad_profile = _build_profile(scenario, scenario.bad_rate, rng.getrandbits(32))
                uncounted.create_task(run_load(target, bad_profile))
            if scenario.block_seconds:
                uncounted.create_task(_request_blocking_page(scenario, port))

            profile = _build_profile(scenario, scenario.rate, seed)
            on_success = files.request_files if scenario.has_static_files else None
            return await run_load(target, profile, requests.__getitem__, on_success=on_success)


async def _request_blocking_page(scenario: Scenario, port: int) -> None:
    await asyncio.sleep(BLOCK_AFTER_SECONDS)

    # The client waits for the page. No load balancer would repeat a request that was abandoned.
    target = LoadTarget("127.0.0.1", port, tls=False, path=f"/block?{scenario.block_seconds}")
    await run_load(target, LoadProfile(1, timeout=scenario.block_seconds + scenario.client_timeout))


def _build_profile(scenario: Scenario, rate: int, seed: int) -> LoadProfile:
    count = rate * scenario.seconds
    return LoadProfile(count, concurrency=count, rate=rate, timeout=scenario.client_timeout, seed=seed)


def _build_request(scenario: Scenario, rng: random.Random) -> bytes:
    # The request names its cost, so that every load balancer gets the same work.
    seconds = scenario.page_seconds(rng) if callable(scenario.page_seconds) else scenario.page_seconds

    page = rng.randrange(PAGES)
    if page < scenario.popular_share * PAGES:
        page = 0

    kind = "tokens" if scenario.streams_tokens else "page"
    head = f"/{kind}/{page}?{seconds:.4f} HTTP/1.1\r\nHost: localhost\r\n"
    if rng.random() < scenario.post_share:
        return f"POST {head}Content-Length: 0\r\n\r\n".encode()
    return f"GET {head}\r\n".encode()
