"""`python -m analysis.bench`, and the commands below it, run the benchmarks of a clone: `tests/bench/`."""

import sys

from analysis import CLONE_ONLY, TESTS

if not TESTS.is_dir():
    sys.exit(f"analysis.bench {CLONE_ONLY}")
__path__.append(str(TESTS / "bench"))
