"""Divides the files of the extended tier into the groups that `.ci/run` runs by name."""

from pathlib import Path

from tests.support.tiers import TESTS

GROUPS = {
    "compose": ("docker/test_compose.py",),
    "docker": ("docker",),
    "swarm": ("swarm",),
    "browser": ("browser",),
    "promises": ("e2e/install",),
    "samples": (
        *("bookings", "e2e/analysis", "e2e/samples", "e2e/simulation"),
        *("unit/server", "unit/simulation"),
    ),
    "control": ("unit", "e2e/core", "e2e/deploy", "e2e/lifecycle"),
    "guards": (
        "e2e/middleware",
        "e2e/protocols/test_differential.py",
        "e2e/protocols/test_differential_http2.py",
        "e2e/protocols/test_differential_peers.py",
        "e2e/protocols/test_differential_responses.py",
        "e2e/protocols/test_framing.py",
        "e2e/protocols/test_real_software.py",
    ),
    "features": (".",),
}
"""The paths of each group. The first match counts, and the last group takes the rest, so no file is lost."""


def find_group(file: Path) -> str:
    return next(name for name, paths in GROUPS.items() if any(file.is_relative_to(TESTS / p) for p in paths))
