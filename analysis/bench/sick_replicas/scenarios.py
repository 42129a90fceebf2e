"""The faults that the comparison injects, and the traffic that meets them."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from random import Random


@dataclass(frozen=True)
class Scenario:
    """One fault, which begins with the traffic.

    Args:
        fault: What the replicas do, in the terms of `tests/replicas/sick.py`.
        seconds: The mean duration of the traffic.
        rate: Requests per second.
        client_timeout: Seconds after which a client gives up.
        fault_seconds: When the fault ends by itself, or None if it never does.
        post_share: The fraction of the requests that are POSTs, which no load balancer may retry.
        bad_rate: Further requests per second to a path that always fails. They are not counted.
        response_timeout: The seconds for which every load balancer waits for a replica.
        max_concurrency: The requests per replica that the tuned load balancers allow, or 0 for no limit.
        page_seconds: The time that a page takes, or a function that draws it.
        workers: The requests that a replica handles at once, or 0 for no limit.
        hedge_after: The value of `--hedge-after` among our options, or 0 for no hedges.
        open_streams: The event streams that stay open. If there are any, a further replica joins after them.
        measures_latency: Whether the result is the latency rather than the failed requests.
        is_mostly_idle: Whether the scenario needs so little CPU that it can run beside others.
        streams_tokens: Whether each response is a stream of tokens, which the client reads to its end.
        popular_share: The fraction of the requests that have the same path.
        has_backup: Whether the last replica is a backup, for all load balancers.
        has_static_files: Whether four static files follow each page that is served. They are not counted.
        block_seconds: How long one further page blocks its replica's event loop, or 0 for no such page.
    """

    title: str
    fault: Mapping[str, object]
    seconds: int = 20
    rate: int = 10
    replicas: int = 3
    client_timeout: float = 3
    fault_seconds: float | None = None
    post_share: float = 0
    bad_rate: int = 0
    hashes_path: bool = False
    response_timeout: int = 60
    max_concurrency: int = 0
    page_seconds: float | Callable[[Random], float] = 0.02
    workers: int = 0
    hedge_after: float = 0
    measures_latency: bool = False
    is_mostly_idle: bool = False
    open_streams: int = 0
    streams_tokens: bool = False
    popular_share: float = 0
    has_backup: bool = False
    has_static_files: bool = False
    block_seconds: float = 0

    @property
    def requests(self) -> int:
        return self.seconds * self.rate


def _draw_about_50_ms(rng: Random) -> float:
    return rng.uniform(0.03, 0.07)


def _draw_about_2_s(rng: Random) -> float:
    return rng.uniform(1, 3)


def _draw_long_tailed(rng: Random) -> float:
    """Return a time with a mean of 0.1 s and a 99th percentile of 0.62 s."""
    return min(2, rng.lognormvariate(-2.8, 1))


_STUCK = Scenario(
    "One is stuck: pages hang, health checks pass",
    {"replicas": [2], "stuck_every": 1},
    seconds=40,
    hedge_after=0.5,
    has_static_files=True,
    is_mostly_idle=True,
)

_BACKUP = Scenario(
    "With a backup: primary is stuck",
    {"replicas": [1], "stuck_every": 1},
    seconds=40,
    replicas=2,
    has_backup=True,
    has_static_files=True,
    is_mostly_idle=True,
)

_SLOW = Scenario(
    "One replica is ten times slower",
    {"replicas": [2], "slowdown": 10},
    seconds=60,
    rate=20,
    page_seconds=_draw_about_50_ms,
    hedge_after=0.15,
    measures_latency=True,
)

SCENARIOS = {
    "stuck": _STUCK,
    # In a batch, the seeds of this long scenario would run one after the other.
    "stuck-long": replace(_STUCK, title="Stuck, for five minutes", seconds=300, is_mostly_idle=False),
    "stuck-some": replace(
        _STUCK, title="Stuck on a fifth of the pages", fault={"replicas": [2], "stuck_every": 5}
    ),
    "stuck-two": replace(
        _STUCK, title="Two replicas are stuck", fault={"replicas": [2, 3], "stuck_every": 1}
    ),
    "stuck-by-path": replace(_STUCK, title="Stuck, hashed by path", hashes_path=True),
    "stuck-timeout": replace(_STUCK, title="Stuck, with a timeout of 1 s", seconds=20, response_timeout=1),
    # Our options are those of `stuck`, so the result includes the harm that a hedge of this page does.
    "blocking-page": Scenario(
        "A page blocks one of two replicas for 30 s",
        {},
        seconds=40,
        replicas=2,
        page_seconds=0.2,
        hedge_after=0.5,
        block_seconds=30,
        is_mostly_idle=True,
    ),
    "one-500": Scenario("One replica gives 500", {"replicas": [2], "status": 500}, rate=30, post_share=0.1),
    "two-500-busy": Scenario(
        "Two give 500 under load", {"replicas": [2, 3], "status": 500}, rate=60, page_seconds=1
    ),
    "one-429": Scenario("One replica gives 429", {"replicas": [2], "status": 429}, rate=20, page_seconds=0.3),
    "outage-500": Scenario(
        "Both heartbeats give 500", {"heartbeat": 500, "blocks_start": True}, replicas=2, fault_seconds=15
    ),
    "outage-503": Scenario(
        "All heartbeats give 503", {"heartbeat": 503, "blocks_start": True}, fault_seconds=15
    ),
    "wedged": Scenario("All give 500 until restarted", {"heartbeat": 500, "status": 500}),
    "bad-path": Scenario("Another client causes 500s", {}, bad_rate=20),
    # Three replicas with four workers each finish 15 requests per second.
    "overload": Scenario(
        "Twice the capacity", {}, rate=30, page_seconds=0.8, workers=4, client_timeout=5, max_concurrency=8
    ),
    # The pages need half of the capacity of three replicas, which is more than the added one has.
    "scale-out": Scenario(
        "A replica joins beside 150 open streams", {}, rate=15, page_seconds=0.1, workers=1, open_streams=150
    ),
    # The streams need two thirds of all slots. The popular key alone would fill those of its replica.
    "popular-streams": Scenario(
        "Token streams with a popular key",
        {},
        seconds=40,
        rate=8,
        client_timeout=5,
        post_share=1,
        hashes_path=True,
        max_concurrency=8,
        page_seconds=_draw_about_2_s,
        streams_tokens=True,
        popular_share=0.5,
    ),
    "backup-stuck": _BACKUP,
    "backup-timeout": replace(_BACKUP, title="With a backup: stuck, timeout of 1 s", response_timeout=1),
    "backup-500": replace(
        _BACKUP,
        title="With a backup: primary gives 500",
        fault={"replicas": [1], "status": 500},
        has_static_files=False,
    ),
    "slow-one": _SLOW,
    "pauses": replace(_SLOW, title="Each pauses for 1 s in 10", fault={"pause_every": 10}),
    "serial-70": replace(
        _SLOW,
        title="Single-threaded, 70 % busy",
        fault={},
        rate=21,
        page_seconds=_draw_long_tailed,
        workers=1,
        client_timeout=10,
    ),
}


def plan_batches(names: Sequence[str], size: int) -> list[list[str]]:
    """Group the scenarios that are mostly idle into batches of up to `size`. Every other one runs alone."""
    idle = [name for name in names if SCENARIOS[name].is_mostly_idle]
    batches = [idle[first : first + size] for first in range(0, len(idle), size)]
    return batches + [[name] for name in names if name not in idle]
