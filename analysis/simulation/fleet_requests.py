"""Workloads for the fleet simulation: the arrival time, key and service time of each request.

Requests are generated in batches, because NumPy is much faster at drawing random numbers in bulk. Arrivals
follow a Poisson process or a trace. A trace is a CSV file with a header row: `time` (seconds, ascending) is
required, and `key` and `seconds` (the service time) are optional.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from loadbalancer.routing.keys import ClientKey
from server.ratings.csv_table import CsvTable, CsvTableError, open_table

BATCH_SIZE = 100_000
"""Requests per batch."""

MAX_TIME_SECONDS = 1e9
"""Upper limit, in seconds, for both service times and arrival times."""


DISTRIBUTION_PARAMETERS: Mapping[str, tuple[str, ...]] = {
    "fixed": ("SECONDS",),
    "exponential": ("MEAN",),
    "uniform": ("LEAST", "GREATEST"),
    "lognormal": ("MEDIAN", "SIGMA"),
    "pareto": ("LEAST", "ALPHA"),
}
"""The parameter names of each service time distribution, in the order that `--service` expects them."""


@dataclass(frozen=True, slots=True)
class RequestBatch:
    """Consecutive requests, stored as parallel lists.

    Args:
        times: Arrival times in seconds, ascending.
        keys: Keys for consistent hashing.
        seconds: Service times in seconds.
    """

    times: list[float]
    keys: Sequence[str]
    seconds: list[float]


@dataclass(frozen=True)
class ServiceTimeDistribution:
    """The probability distribution of the time that a replica needs to serve a request.

    Create one with `parse`.
    """

    kind: str
    numbers: tuple[float, ...]

    @classmethod
    def parse(cls, text: str) -> "ServiceTimeDistribution":
        """Parse the value of `--service`, which has one of the forms in `DISTRIBUTION_PARAMETERS`.

        Raises:
            ValueError: The form is unknown, or a number is out of range.
        """
        kind, *parts = text.split(":")
        forms = [":".join((name, *parameters)) for name, parameters in DISTRIBUTION_PARAMETERS.items()]
        if len(parts) != len(DISTRIBUTION_PARAMETERS.get(kind, ())) or not parts:
            raise ValueError(f"{text!r} has none of the forms {', '.join(forms)}")
        try:
            numbers = tuple(float(part) for part in parts)
        except ValueError:
            raise ValueError(
                f"{text!r} needs numbers, as in {':'.join((kind, *DISTRIBUTION_PARAMETERS[kind]))}"
            ) from None
        if not all(0 < number <= MAX_TIME_SECONDS for number in numbers):
            raise ValueError(f"the numbers of {text!r} must be above 0 and at most {MAX_TIME_SECONDS:.0e}")
        if kind == "uniform" and numbers[0] > numbers[1]:
            raise ValueError(f"in {text!r} the least service time is above the greatest")
        if kind == "pareto" and numbers[1] <= 1:
            raise ValueError(f"{text!r} has no mean: ALPHA must be above 1")
        if kind == "lognormal" and numbers[1] > 5:
            raise ValueError(f"in {text!r} SIGMA must be at most 5")
        return cls(kind, numbers)

    @property
    def mean(self) -> float:
        """The mean in seconds."""
        first, *rest = self.numbers
        match self.kind:
            case "uniform":
                return (first + rest[0]) / 2
            case "lognormal":
                return first * math.exp(rest[0] ** 2 / 2)
            case "pareto":
                return first * rest[0] / (rest[0] - 1)
        return first

    def draw(self, rng: np.random.Generator, n: int) -> NDArray[np.float64]:
        """Draw the service times of n requests, in seconds."""
        first, *rest = self.numbers
        match self.kind:
            case "exponential":
                return rng.exponential(first, n)
            case "uniform":
                return rng.uniform(first, rest[0], n)
            case "lognormal":
                return rng.lognormal(math.log(first), rest[0], n)
            case "pareto":
                return np.minimum(first * (1 + rng.pareto(rest[0], n)), MAX_TIME_SECONDS)
        return np.full(n, first)


@dataclass(frozen=True)
class KeyDistribution:
    """A distribution of request keys.

    Args:
        distinct: Number of distinct keys, or 0 for a random key per request, as without `X-Request-Id`.
        exponent: Zipf exponent. The n-th key is 1 / n^exponent times as frequent as the first.
    """

    distinct: int = 0
    exponent: float = 0.0

    def draw(self, rng: np.random.Generator, n: int) -> list[str]:
        """Draw the keys of n requests."""
        if not self.distinct:
            return [f"{number:016x}" for number in rng.integers(0, 1 << 63, n).tolist()]
        if not self.exponent:
            return list(map(ClientKey, rng.integers(1, self.distinct + 1, n).tolist()))
        weights = np.arange(1, self.distinct + 1, dtype=np.float64) ** -self.exponent
        sums = np.cumsum(weights)
        ranks = np.searchsorted(sums, rng.random(n) * sums[-1], side="right") + 1
        return list(map(ClientKey, np.minimum(ranks, self.distinct).tolist()))


def generate_poisson_requests(
    requests: int, rate: float, service: ServiceTimeDistribution, keys: KeyDistribution | None, seed: int
) -> Iterator[RequestBatch]:
    """Yield batches of requests that arrive by a Poisson process.

    Args:
        requests: Total number of requests.
        rate: Requests per second.
        keys: The key distribution, or None to leave keys empty for policies that do not hash.
    """
    rng = np.random.default_rng(seed)
    now = 0.0
    while requests:
        n = min(BATCH_SIZE, requests)
        times = now + np.cumsum(rng.exponential(1 / rate, n))
        now = float(times[-1])
        seconds = service.draw(rng, n)
        yield RequestBatch(times.tolist(), keys.draw(rng, n) if keys else [""] * n, seconds.tolist())
        requests -= n


def read_trace(
    path: Path, requests: int, service: ServiceTimeDistribution, keys: KeyDistribution, seed: int
) -> Iterator[RequestBatch]:
    """Yield batches of requests from a CSV trace.

    Args:
        requests: Maximum number of requests to read.
        service: Supplies service times if the trace has none.
        keys: Supplies keys if the trace has none.

    Raises:
        CsvTableError: The file cannot be read, or a line is invalid.
    """
    rng = np.random.default_rng(seed)
    with open_table(path, ("time",), ("key", "seconds")) as table:
        latest = -math.inf
        rows = islice(table.rows, requests)
        while part := list(islice(rows, BATCH_SIZE)):
            parsed = []
            for line, cells in part:
                parsed.append(_parse_row(path, table, line, cells, latest))
                latest = parsed[-1][0]
            n = len(parsed)
            yield RequestBatch(
                [request[0] for request in parsed],
                [request[1] for request in parsed] if "key" in table.columns else keys.draw(rng, n),
                [request[2] for request in parsed]
                if "seconds" in table.columns
                else service.draw(rng, n).tolist(),
            )


def _parse_row(
    path: Path, table: CsvTable, line: int, row: list[str], latest: float
) -> tuple[float, str, float]:
    """Parse a CSV row into (arrival time, key, service time). `latest` is the previous row's arrival time."""
    cells = dict(zip(table.columns, row, strict=True))
    try:
        at, seconds = table.parse_number(cells["time"]), table.parse_number(cells.get("seconds", "0"))
    except ValueError as error:
        raise CsvTableError(f"line {line} of {path}: {error}") from None
    if not 0 <= at <= MAX_TIME_SECONDS or at < latest:
        raise CsvTableError(
            f"line {line} of {path}: the time {at:g} is negative, too large or before the last one"
        )
    if not 0 <= seconds <= MAX_TIME_SECONDS:
        raise CsvTableError(f"line {line} of {path}: the service time {seconds:g} is negative or too large")
    return at, ClientKey(cells.get("key", "")), seconds
