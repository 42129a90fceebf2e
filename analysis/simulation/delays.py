"""Distributions of message delays, in simulation time steps, and their text syntax, such as `1:10`."""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum

MIN_DELAY_STEPS = 0.01
"""Minimum message delay. With a delay of zero, an endless exchange of messages would stop simulated time."""
MAX_DELAY_STEPS = 1_000_000.0


class DistributionKind(Enum):
    """The supported distribution families."""

    FIXED = "fixed"
    UNIFORM = "uniform"
    """Uniform over the integers in an inclusive range."""
    EXPONENTIAL = "exponential"
    LOGNORMAL = "lognormal"


def format_number(number: float) -> str:
    """Format a number so that it parses back exactly, such as 1000000 or 0.25."""
    return repr(float(number)).removesuffix(".0")


@dataclass(frozen=True, slots=True)
class DelayDistribution:
    """A distribution of delays in steps.

    Args:
        first: The fixed value, the minimum, the mean or the median, depending on `shape`.
        second: The maximum (uniform), or the standard deviation of the logarithm (log-normal).
    """

    shape: DistributionKind
    first: float
    second: float = 0.0

    def __str__(self) -> str:
        if self.shape is DistributionKind.FIXED:
            return format_number(self.first)
        if self.shape is DistributionKind.UNIFORM:
            return f"{format_number(self.first)}:{format_number(self.second)}"
        if self.shape is DistributionKind.EXPONENTIAL:
            return f"exponential:{format_number(self.first)}"
        return f"lognormal:{format_number(self.first)}:{format_number(self.second)}"

    def sampler(self, rng: random.Random) -> Callable[[], float]:
        """Return a function that draws one random delay, in steps, each time it is called."""
        first, draw = self.first, rng.random
        if self.shape is DistributionKind.FIXED:
            return lambda: first
        if self.shape is DistributionKind.UNIFORM:
            span = int(self.second - first) + 1
            return lambda: first + int(draw() * span)
        if self.shape is DistributionKind.EXPONENTIAL:
            return lambda: round(min(-math.log(1.0 - draw()) * first, MAX_DELAY_STEPS), 6)
        median, deviation = math.log(first), self.second
        # The explicit Box-Muller transform gives the same values in every Python version.
        return lambda: round(
            min(
                math.exp(
                    median
                    + deviation * math.sqrt(-2.0 * math.log(1.0 - draw())) * math.cos(2.0 * math.pi * draw())
                ),
                MAX_DELAY_STEPS,
            ),
            6,
        )


def parse_delay(text: str) -> DelayDistribution:
    """Parse `5`, `1:10`, `exponential:5` or `lognormal:5:0.8`.

    Raises:
        ValueError: The text is not a valid distribution.
    """
    name, _, rest = text.partition(":")
    is_named = name in (DistributionKind.EXPONENTIAL.value, DistributionKind.LOGNORMAL.value)
    try:
        numbers = [float(part) for part in (rest if is_named else text).split(":")]
    except ValueError:
        raise ValueError(_invalid_delay_message(text)) from None
    if not all(math.isfinite(number) and 0 <= number <= MAX_DELAY_STEPS for number in numbers):
        raise ValueError(f"{text!r}: each number must be between 0 and {MAX_DELAY_STEPS:,.0f}")
    if name == DistributionKind.EXPONENTIAL.value and len(numbers) == 1:
        return DelayDistribution(DistributionKind.EXPONENTIAL, numbers[0])
    if name == DistributionKind.LOGNORMAL.value and len(numbers) == 2 and numbers[0] > 0:
        return DelayDistribution(DistributionKind.LOGNORMAL, numbers[0], numbers[1])
    if is_named or len(numbers) > 2:
        raise ValueError(_invalid_delay_message(text))
    if len(numbers) == 1:
        return DelayDistribution(DistributionKind.FIXED, numbers[0])
    if any(number != int(number) for number in numbers) or numbers[0] > numbers[1]:
        raise ValueError(f"{text!r}: a range has two whole numbers, the smaller first, such as 1:10")
    return DelayDistribution(DistributionKind.UNIFORM, *numbers)


def _invalid_delay_message(text: str) -> str:
    return f"{text!r} is not a valid delay: write 5, 1:10, exponential:MEAN or lognormal:MEDIAN:SIGMA"
