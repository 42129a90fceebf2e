"""Prints a hash of the traces of all built-in algorithms, to compare processes and Python versions.

The tests run this file as a script, with different hash seeds and in a container.
"""

import hashlib

from analysis.simulation import algorithm, delays
from analysis.simulation.faults import Draws
from analysis.simulation.run import Settings, simulate

DELAYS = ("1:10", "exponential:5", "lognormal:5:1")


def fingerprint(steps: int = 600) -> str:
    """Return the names of the algorithms, the number of events, and a hash of the traces."""
    names = algorithm.list_builtin_algorithms()
    digest, events = hashlib.sha256(), 0
    for seed, name in enumerate(names):
        settings = Settings(
            name,
            steps=steps,
            seed=seed,
            delay=delays.parse_delay(DELAYS[seed % len(DELAYS)]),
            loss=0.05,
            duplicate=0.1,
            reorder=0.1,
            draws=Draws(crashes=2, pauses=1, partitions=1, slows=1, skews=1),
        )
        lines = simulate(settings).trace
        events += len(lines)
        digest.update("\n".join(lines).encode())
    return f"{','.join(names)} {events} {digest.hexdigest()}"


if __name__ == "__main__":
    print(fingerprint())
