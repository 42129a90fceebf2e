"""Runs the experiments of `analysis` with few requests."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from analysis import report

REQUESTS = 300


def run_analysis(folder: Path, *argv: str, requests: int = REQUESTS) -> dict[str, Any]:
    """Run a subcommand with `--json`, check its files, and return the result that it prints."""
    options = ["--requests", str(requests), "--quick", "--json", "--out", str(folder)]
    completed = subprocess.run(
        [sys.executable, "-m", "analysis", *argv, *options], capture_output=True, text=True, timeout=110
    )
    assert completed.returncode == 0, completed.stderr
    saved: dict[str, Any] = json.loads(completed.stdout)
    name = saved["experiment"]
    assert json.loads((folder / f"{name}.json").read_text()) == saved
    assert saved["machine"]["versions"]["loadbalancer"]
    assert saved["seed"] == 1
    assert "python -m analysis" in saved["command"]
    for picture in report.ALL_EXPERIMENTS[name].plot(saved["result"]):
        assert (folder / f"{picture}.svg").read_text().rstrip().endswith("</svg>")
        assert (folder / f"{picture}.png").read_bytes().startswith(b"\x89PNG")
    result: dict[str, Any] = saved["result"]
    return result
