"""Experiments that measure the load balancer by running it (`python -m analysis`)."""

from pathlib import Path

TESTS = Path(__file__).parents[1] / "tests"
"""Has the commands for developers: benchmarks, and the product in virtual time. No wheel has it."""
CLONE_ONLY = "is for developers, and runs in a clone of the project only"
