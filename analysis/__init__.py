"""Experiments, benchmarks and simulations that measure the load balancer (`python -m analysis`).

The modules, in reading order:

- `requests_per_replica`: the benchmark of `make load`, a short aiohttp script.
- `commands`: the experiment subcommands and `report`.
- `load_command`: the subcommand `load`.
- `experiment_options`: the command-line options that all experiments share.
- `context`: the options, progress bars and result file of an experiment.
- `experiment_system`: starts and stops a load balancer with its replicas.
- `slow_replica`: a replica with a configurable response delay.
- `request_distribution`: measures how requests with random IDs are distributed over replicas.
- `repeats`: repeats a measurement, and reports its median and its range.
- `plots`: the shared plot style, and SVG and PNG output.
- `report`: generates the report page from experiment results.
- `bounded_loads`: the section of the report that compares hashing with and without bounded loads.
- `coursework_results`: the request distributions that the coursework published.
"""

import shlex
import shutil
import sys
from pathlib import Path

CHECKOUT = Path(__file__).parents[1]
IS_CLONE = (CHECKOUT / "tests" / "replicas").is_dir()
"""Whether the package runs from a Git clone. Benchmarks need test replicas and docs that a wheel lacks."""
CLONE_ONLY_MESSAGE = "is a developer tool; run it from a clone of the repository"


def find_python_command() -> str:
    """Return the command that starts this Python in the user's shell: a short name, or else its path."""
    executable = Path(sys.executable)
    for name in ("python", "python3"):
        found = shutil.which(name)

        # Virtual environments link to the same file but have different packages, so the folder counts too.
        if found and Path(found).parent == executable.parent and executable.samefile(found):
            return name
    return executable.as_posix()


def format_command(*arguments: str) -> str:
    """Return the shell command that runs this package, which an installation nests inside `loadbalancer`."""
    module = ["loadbalancer.bundled", "analysis"] if CHECKOUT.name == "_bundled" else ["analysis"]
    return shlex.join([find_python_command(), "-m", *module, *arguments])
