"""Executes the simulator's notebook in a Jupyter kernel."""

import ast
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest

NOTEBOOK = Path(__file__).parents[3] / "docs" / "learning" / "simulator.ipynb"

# A separate process keeps the client's event loop, signal handlers and warnings away from other tests.
EXECUTE = """
import sys
import nbclient, nbformat

last_cell, executed, sockets = sys.argv[1:]
notebook = nbformat.read("simulator.ipynb", as_version=4)
nbformat.validate(notebook)
notebook.cells.append(nbformat.v4.new_code_cell(last_cell))
client = nbclient.NotebookClient(notebook, startup_timeout=200)
# Unix sockets avoid the race for TCP ports between choosing and binding them.
client.km = client.create_kernel_manager()
client.km.transport, client.km.ip = "ipc", sockets
client.execute()
nbformat.write(notebook, executed)
"""

RESULTS = """{
    "first run": (first_run.verdict.holds, [operation.result for operation in first_run.history.values()]),
    "counterexample": (
        counterexample.verdict.holds,
        [operation.result for operation in counterexample.history.values()].count(True),
    ),
    "fixed run": fixed_run.verdict.holds,
    "fixed search": (fixed_search.runs, fixed_search.violation, fixed_search.errors),
}"""


def read_code_cells(path: Path) -> list[dict[str, Any]]:
    return [cell for cell in json.loads(path.read_bytes())["cells"] if cell["cell_type"] == "code"]


def test_notebook_has_no_outputs() -> None:
    assert {(cell["execution_count"], len(cell["outputs"])) for cell in read_code_cells(NOTEBOOK)} == {
        (None, 0)
    }


def test_notebook_finds_and_fixes_the_race(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    executed = tmp_path / "executed.ipynb"
    # The developer's own kernels and profiles must not take part.
    for variable in ("JUPYTER_DATA_DIR", "JUPYTER_CONFIG_DIR", "IPYTHONDIR"):
        monkeypatch.setenv(variable, str(tmp_path))

    with tempfile.TemporaryDirectory() as sockets:  # `tmp_path` can be too long for a socket address.
        command = [sys.executable, "-c", EXECUTE, RESULTS, str(executed), f"{sockets}/kernel"]
        subprocess.run(command, cwd=NOTEBOOK.parent, check=True, timeout=280)

    outputs = [output for cell in read_code_cells(executed) for output in cell["outputs"]]
    *replays, results = [output["data"] for output in outputs if output["output_type"] == "execute_result"]
    assert [data["text/html"][0].split()[0] for data in replays] == ["<iframe", "<iframe"]
    assert ast.literal_eval("".join(results["text/plain"])) == {
        "first run": (True, [True, True, False]),
        "counterexample": (False, 3),
        "fixed run": True,
        "fixed search": (100, None, []),
    }
