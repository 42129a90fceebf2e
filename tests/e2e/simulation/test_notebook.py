"""Executes the simulator's notebook in a Jupyter kernel."""

import ast
import json
import os
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any

from tests.support.releases import ROOT
from tools.notebook_outputs import read_printed_text

NOTEBOOK = ROOT / "docs/learning/simulator.ipynb"

# A separate process keeps the client's event loop, signal handlers and warnings away from other tests.
EXECUTE = """
import sys
import nbclient, nbformat

last_cell, executed, sockets = sys.argv[1:]
notebook = nbformat.read(sys.stdin, as_version=4)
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


def test_stored_replays_are_pictures() -> None:
    outputs = [output for cell in read_code_cells(NOTEBOOK) for output in cell["outputs"]]
    assert [set(output["data"]) for output in outputs if "data" in output] == 2 * [
        {"image/png", "text/plain"}
    ]


def test_binder_installs_what_the_simulator_needs() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    lines = (ROOT / ".binder/requirements.txt").read_text().splitlines()
    assert [line for line in lines if not line.startswith("#")] == extras["simulator"]


def execute(notebook: str, last_cell: str, folder: Path) -> tuple[list[str], Any]:
    """Run the text of a notebook with one more cell.

    Returns:
        The first word of each HTML result, and the value of `last_cell`.
    """
    executed = folder / "executed.ipynb"
    # The developer's own kernels and profiles must not take part.
    env = os.environ | dict.fromkeys(("JUPYTER_DATA_DIR", "JUPYTER_CONFIG_DIR", "IPYTHONDIR"), str(folder))

    with tempfile.TemporaryDirectory() as sockets:  # `folder` can be too long for a socket address.
        command = [sys.executable, "-c", EXECUTE, last_cell, str(executed), f"{sockets}/kernel"]
        subprocess.run(
            command, input=notebook.encode(), cwd=NOTEBOOK.parent, env=env, check=True, timeout=280
        )

    outputs = [output for cell in read_code_cells(executed) for output in cell["outputs"]]
    *replays, results = [output["data"] for output in outputs if output["output_type"] == "execute_result"]
    tags = [data["text/html"][0].split()[0] for data in replays]
    return tags, ast.literal_eval("".join(results["text/plain"]))


def test_notebook_finds_and_fixes_the_race(tmp_path: Path) -> None:
    tags, results = execute(NOTEBOOK.read_text(), RESULTS, tmp_path)
    assert tags == ["<iframe", "<iframe"]
    assert results == {
        "first run": (True, [True, True, False]),
        "counterexample": (False, 3),
        "fixed run": True,
        "fixed search": (100, None, []),
    }

    *printed, _ = map(read_printed_text, read_code_cells(tmp_path / "executed.ipynb"))
    stored = list(map(read_printed_text, read_code_cells(NOTEBOOK)))
    assert stored == printed, "run python -m tools.notebook_outputs"
