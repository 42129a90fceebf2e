"""The Python names that the manual shows exist, and its examples run."""

import inspect
import pkgutil
import re
import runpy

import pytest
from click.testing import CliRunner

from analysis.simulation import Node
from analysis.simulation.command import simulate
from tests.support.manual import read_current_manual

PACKAGES = ("loadbalancer", "analysis", "server")

PUBLIC_NAMES = {
    "loadbalancer.routing": "Ring apply_weights",
    "loadbalancer.routing:Ring": "build owner walk changed_to",
    "loadbalancer.routing.policy_file:ReplicaView": "hostname number weight load",
    "loadbalancer.fleet.model.backend": "ArtifactSupport DataSupport JobSupport FullBackend",
    "loadbalancer.fleet.model.backend:Backend": "find_instances start stop storage",
    "loadbalancer.fleet.model.backend:ArtifactSupport": "retain_artifacts",
    "loadbalancer.fleet.model.storage:StateStorage": "read_state write_state reset_command",
    "loadbalancer.fleet.health.monitor:HealthProbe": "probe",
    "loadbalancer.proxy.middleware.base:RequestMiddleware": "name",
    "loadbalancer.proxy.middleware.base": "ResponseMiddleware",
    "analysis.simulation": "Node Register Read Write endpoint timer RefusedError NoAnswerError GATEWAY "
    "Leader Broadcast Counter Election Ids Log",
    "analysis.simulation:Node": "nodes others id majority ask(timeout) quorum wait_any(condition) wait_all "
    "send storage sleep now rng run",
    "analysis.simulation:Register": "read write",
    "analysis.simulation.clients:Client": "model check operate call(argument,result,tries)",
    "analysis.simulation.checkers.history:Operation": "kind argument result completed",
    "analysis.simulation.run:CheckResult": "sentence",
    "analysis.simulation.checkers.models": "Model Counter Lock Queue Register Seats(capacity)",
    "analysis.simulation.hazards": "Hazards(duplicate)",
    "analysis.simulation.run": "Settings(algorithm,nodes,clients,operations,steps,seed) simulate",
    "analysis.simulation.run:SimulationOutcome": "verdict trace history settings",
    "analysis.simulation.search": "search_seeds(processes)",
    "analysis.simulation.shrink": "shrink(max_runs)",
    "analysis.simulation.replay": "make",
    "analysis.simulation.world:World": "run_until step pending lose crash restart pause resume "
    "partition heal",
}
"""The members of each module or class, with the arguments that the manual names."""

EXAMPLES = [
    example
    for example in read_current_manual().examples
    if example.language == "python" and re.search(r"(?m)^from (loadbalancer|analysis)\.", example.text)
]
"""The examples that import the project. Other tests run the ring files, policy files and the notebook."""


def list_members(owner):
    """Return the attributes of a module or a class, including those that only its instances have."""
    classes = [base for base in getattr(owner, "__mro__", ()) if base.__module__.startswith(PACKAGES)]
    assigned = re.findall(r"self\.(\w+)(?::.*)? = ", "".join(map(inspect.getsource, classes)))
    annotated = [name for base in classes for name in inspect.get_annotations(base)]
    return {*dir(owner), *assigned, *annotated}


@pytest.mark.parametrize("path", PUBLIC_NAMES)
def test_name_exists(path):
    owner = pkgutil.resolve_name(path)
    members = list_members(owner)

    for name, arguments in re.findall(r"(\w+)(?:\((.*?)\))?", PUBLIC_NAMES[path]):
        assert name in members
        if arguments:
            assert set(arguments.split(",")) <= inspect.signature(getattr(owner, name)).parameters.keys()


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example.page)
def test_example_runs(example, tmp_path):
    file = tmp_path / "example.py"
    file.write_text(example.text)
    classes = [
        value for value in runpy.run_path(str(file), run_name="example").values() if inspect.isclass(value)
    ]

    if any(issubclass(defined, Node) and defined.__module__ == "example" for defined in classes):
        # Some algorithms are wrong on purpose, but none of them is with one node and one client.
        result = CliRunner().invoke(simulate, [str(file), "--nodes", "1", "--clients", "1", "--steps", "200"])
        assert result.exit_code == 0, result.output


def test_examples_are_found():
    assert {example.page for example in EXAMPLES} >= {
        "docs/learning/consistent-hashing.md",
        "docs/learning/simulator.md",
        "docs/reference/simulator.md",
    }
