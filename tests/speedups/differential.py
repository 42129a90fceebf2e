"""The seeded differential test: `python -m tests.speedups.differential EXTENSION ROUNDS`.

It runs in a process of its own, because ASan must be loaded before the interpreter. It prints the number of
comparisons of each kind as JSON.
"""

import json
import os
import subprocess
import sys
import sysconfig
from importlib.util import module_from_spec, spec_from_file_location
from itertools import chain
from pathlib import Path
from random import Random

from tests.speedups import seeds

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "loadbalancer/net/_speedups.c"
MODULE_NAME = "loadbalancer.net._speedups"
SANITIZER_FLAGS = [
    *("-g", "-O1", "-Wall", "-Werror", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"),
    *("-isystem", sysconfig.get_path("include")),
]
# Python's own allocator would hide overflows from ASan. The interpreter does not free everything at exit.
SANITIZER_ENVIRONMENT = {"PYTHONMALLOC": "malloc", "ASAN_OPTIONS": "detect_leaks=0"}


def run_with_sanitizers(folder: Path, rounds: int) -> dict[str, int]:
    """Build the extension in `folder`, run the comparisons, and return how many there were of each kind."""
    extension = folder / "_speedups.so"
    subprocess.run(["gcc", "-shared", "-fPIC", *SANITIZER_FLAGS, SOURCE, "-o", extension], check=True)
    runtime = subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip()
    output = subprocess.check_output(
        [sys.executable, "-m", "tests.speedups.differential", extension, str(rounds)],
        cwd=ROOT,
        env={**os.environ, **SANITIZER_ENVIRONMENT, "LD_PRELOAD": runtime},
    )
    return dict(json.loads(output))


def main(extension: str, rounds: int) -> None:
    spec = spec_from_file_location(MODULE_NAME, extension)
    assert spec is not None
    sys.modules[MODULE_NAME] = module_from_spec(spec)
    from tests.speedups import checks

    rng = Random(1)
    mutated = (seeds.mutate(rng, data) for data in seeds.make_valid_inputs(rng, rounds))
    for data in chain(seeds.make_boundary_inputs(), seeds.make_exhaustive_inputs(), mutated):
        checks.check(data)
    checks.check_callbacks()
    checks.check_lookup_arguments()
    checks.check_socket_arguments()
    checks.check_long_reads()
    checks.check_long_head()
    checks.check_send_queue_size()
    checks.check_accept()
    checks.check_leaks([seeds.mutate(rng, data) for data in seeds.make_valid_inputs(rng, 600)])
    print(json.dumps(checks.outcomes))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
