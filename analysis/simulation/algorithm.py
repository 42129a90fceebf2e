"""Loads a built-in algorithm by name, or a user's algorithm from a file.

The simulator runs the last `Node` subclass in the file. That class may define these attributes:

- `client`: the client class, a subclass of `clients.Client`.
- `companions`: additional node classes by ID, such as a database. Clients do not contact them.
- `hazards`: the faults that the algorithm claims to tolerate.
- `shown_attributes`: the attributes that the web page draws beside the storage, by default all public ones.
- `arrange`: a setup hook that receives the `World` before the nodes start and may add listeners to it.
- `stand_ins`: node classes by ID that do the job of `arrange` by sending messages. The exhaustive search and
  `--order` use them instead of the hook, because they can reorder messages but not the hook's actions. These
  nodes never crash.
"""

import ast
import importlib
import inspect
import re
import sys
import types
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any

from analysis.simulation.blocking_sleep import install_sleep_guard
from analysis.simulation.clients import Client
from analysis.simulation.completion_order import install_ordered_as_completed
from analysis.simulation.error_messages import describe_error
from analysis.simulation.hazards import NETWORK_AND_CRASHES, Hazards
from analysis.simulation.text_file import read_text
from analysis.simulation.work_limit import COUNTER_NAME, WorkMeter, instrument_loops
from server.cluster.node import Node

BUILTIN_DIR = Path(__file__).parent / "algorithms"
BUILTIN_PACKAGE = "analysis.simulation.algorithms"
MAX_PROGRAM_BYTES = 1024 * 1024

_DISTRIBUTED_GAME_IMPORT = re.compile(r"^from (src\.)?engine\.(node|contracts|web_server) ", re.MULTILINE)
_DISTRIBUTED_GAME_METHODS = {"Read": "process_read_request", "Write": "process_write_request"}
_PORTING_ADVICE = (
    "this looks like an algorithm for distributed-game: extend Register from analysis.simulation, "
    "and follow the table in docs/reference/simulator.md#port-an-algorithm-from-distributed-game"
)


class AlgorithmError(Exception):
    """The algorithm cannot be found, or its code is invalid. The error message says where the problem is."""


@dataclass(frozen=True)
class Algorithm:
    """A distributed algorithm that is loaded and ready to simulate.

    Args:
        path: Path of the source file, as it appears in tracebacks.
        companions: Additional node classes by ID.
        arrange: Setup hook, called with the `World` before the nodes start.
        hazards: The faults that the algorithm claims to tolerate.
        missing_methods: Error messages for unimplemented methods, keyed by the class name of the client
            message that needs the method.
        stand_ins: Node classes that replace the `arrange` hook in runs with an explicit event order.
        meter: Counts the work of all runs of this algorithm.
    """

    name: str
    path: str
    node: type[Node]
    client: type[Client]
    companions: Mapping[str, type[Node]]
    arrange: Callable[[Any], None] | None
    hazards: Hazards = NETWORK_AND_CRASHES
    missing_methods: Mapping[str, str] = field(default_factory=dict)
    stand_ins: Mapping[str, type[Node]] = field(default_factory=dict)
    meter: WorkMeter = field(default_factory=WorkMeter, compare=False)

    def with_stand_ins(self) -> "Algorithm":
        """Return a copy in which the `stand_ins` nodes replace the `arrange` hook."""
        if not self.stand_ins:
            return self
        return replace(self, arrange=None, companions={**self.companions, **self.stand_ins})

    @property
    def is_seed_only(self) -> bool:
        """Whether the algorithm supports only randomized runs, and no exhaustive search.

        That is the case if the algorithm has an `arrange` hook but no `stand_ins`, because the search cannot
        control the order of the hook's actions.
        """
        return self.with_stand_ins().arrange is not None

    def snapshot_shared_state(self) -> dict[str, str]:
        """Return a mapping from name to `repr` for the algorithm's module variables and node class variables.

        All simulated nodes share these variables, whereas real nodes would not, so a run must not change
        them.
        """
        module = sys.modules[self.node.__module__]
        owners = [module, *(member for member in vars(module).values() if _is_node_class(member, module))]
        return {
            name if owner is module else f"{owner.__name__}.{name}": _safe_repr(value)
            for owner in owners
            for name, value in vars(owner).items()
            if not name.startswith("__")
        }


def _is_node_class(value: object, module: types.ModuleType) -> bool:
    return isinstance(value, type) and issubclass(value, Node) and value.__module__ == module.__name__


def _safe_repr(value: object) -> str:
    try:
        return repr(value)
    except Exception as error:  # A user-defined `__repr__` may raise.
        return type(error).__name__


def list_builtin_algorithms() -> list[str]:
    return sorted(path.stem for path in BUILTIN_DIR.glob("*.py") if path.stem != "__init__")


def load_algorithm(name: str) -> Algorithm:
    """Load an algorithm, given a built-in name or a file path.

    Raises:
        AlgorithmError: The algorithm does not exist or its code is invalid.
    """
    if name in list_builtin_algorithms():
        return algorithm_from_module(importlib.import_module(f"{BUILTIN_PACKAGE}.{name}"), name)
    try:
        with Path(name).open("rb") as file:
            source = read_text(file, MAX_PROGRAM_BYTES)
    except OSError as error:
        names = ", ".join(list_builtin_algorithms())
        raise AlgorithmError(
            f"{name}: {error.strerror}; give the path of a file, or one of {names}"
        ) from None
    except ValueError as error:
        raise AlgorithmError(f"{name}: {error}") from None
    return compile_algorithm(source, name, Path(name).stem)


def compile_algorithm(source: str, path: str, name: str) -> Algorithm:
    """Execute source code and return the algorithm that it defines. `path` is used in error messages.

    Raises:
        AlgorithmError: The code is invalid or defines no node class.
    """
    # The source may import these functions by name.
    install_ordered_as_completed()
    install_sleep_guard()

    module = types.ModuleType(f"simulated_{name}")
    module.__file__ = path
    module.__spec__ = ModuleSpec(module.__name__, Loader())  # Python 3.15 needs a loader for tracebacks.
    sys.modules[module.__name__] = module  # Dataclasses and annotations look up their module here.
    meter = WorkMeter()
    setattr(module, COUNTER_NAME, meter.count_iteration)
    try:
        tree = instrument_loops(ast.parse(source, path))
        exec(compile(tree, path, "exec", dont_inherit=True), vars(module))  # noqa: S102 - the user asks for it
    except SyntaxError as error:
        raise AlgorithmError(f"{path}, line {error.lineno}: {error.msg}") from None
    except (Exception, SystemExit) as error:
        is_unported = isinstance(error, ImportError) and _DISTRIBUTED_GAME_IMPORT.search(source)
        advice = f"; {_PORTING_ADVICE}" if is_unported else ""
        raise AlgorithmError(f"{path}, {describe_error(error, path)}{advice}") from None
    return replace(algorithm_from_module(module, name), meter=meter)


def algorithm_from_module(module: types.ModuleType, name: str) -> Algorithm:
    """Build an algorithm from the last node class that a module defines.

    Raises:
        AlgorithmError: The module defines no node class.
    """
    classes = [member for member in vars(module).values() if _is_node_class(member, module)]
    if not classes:
        raise AlgorithmError(
            f"{module.__file__}: there is no subclass of Node in it, such as class Mine(Register)"
        )
    return algorithm_from_class(classes[-1], name)


def algorithm_from_class(node: type[Node], name: str) -> Algorithm:
    """Build an algorithm from a node class.

    Raises:
        AlgorithmError: The `client` attribute is not a `Client` subclass.
    """
    install_ordered_as_completed()
    path = sys.modules[node.__module__].__file__ or ""
    client = getattr(node, "client", Client)
    if not (isinstance(client, type) and issubclass(client, Client)):
        raise AlgorithmError(f"{path}: {node.__name__}.client is not a subclass of Client")
    hazards = getattr(node, "hazards", NETWORK_AND_CRASHES)
    companions = getattr(node, "companions", {})
    arrange, stand_ins = getattr(node, "arrange", None), getattr(node, "stand_ins", {})
    return Algorithm(
        name, path, node, client, companions, arrange, hazards, _find_missing_methods(node), stand_ins
    )


def _find_missing_methods(node: type[Node]) -> dict[str, str]:
    message_types = {endpoint.method: message for message, endpoint in node.endpoints.items()}
    missing = {}
    for name, method in inspect.getmembers(
        node, lambda member: getattr(member, "__isabstractmethod__", False)
    ):
        caller = f"{name}_for_client"
        if caller in message_types and getattr(node, caller).__module__ == method.__module__:
            parameters = ", ".join(inspect.signature(method).parameters)
            missing[message_types[caller]] = f"{node.__name__} has no method {name}({parameters})"

    # A finished port may keep these names, and call them from its endpoints.
    for message, name in _DISTRIBUTED_GAME_METHODS.items():
        if hasattr(node, name) and (message in missing or message not in node.endpoints):
            missing[message] = f"the simulator does not call {node.__name__}.{name}; {_PORTING_ADVICE}"
    return missing
