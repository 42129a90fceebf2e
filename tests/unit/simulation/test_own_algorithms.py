"""`simulate` with typical beginner mistakes: infinite loops, shared variables and stray prints."""

import json
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from analysis.simulation import command, shrink, watchdog

STALE = """
from analysis.simulation.messages import Read, Write
from server.cluster.endpoints import endpoint
from server.cluster.node import Node

print("the file is read")

class Mine(Node):
    @classmethod
    def arrange(cls, world):
        print("a run begins")

    @endpoint(Read)
    def read(self, message, sender):
        return self.storage.get("value")

    @endpoint(Write)
    def write(self, message, sender):
        self.storage["value"] = message.value
"""
"""An algorithm whose nodes never communicate, so the check fails."""

ENDLESS = """
from analysis.simulation.messages import Read
from server.cluster.endpoints import endpoint
from server.cluster.node import Node

class Mine(Node):
    @endpoint(Read)
    def read(self, message, sender):
        while True:
            pass
"""


@pytest.fixture(autouse=True)
def few_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limit the number of runs that shrink a violation."""
    for name in ("SEEDS_PER_CANDIDATE", "FAULT_FREE_SEEDS", "FINAL_PASS_SEEDS"):
        monkeypatch.setattr(shrink, name, 3)


def simulate(folder: Path, source: str, *options: str) -> Result:
    path = folder / "mine.py"
    path.write_text(source)
    return CliRunner().invoke(command.simulate, [str(path), "--clients", "2", "--steps", "300", *options])


@pytest.mark.parametrize("options", [(), ("--search", "3")])
def test_only_displayed_runs_print(tmp_path: Path, options: tuple[str, ...]) -> None:
    """Only the shrunk run and, outside a search, the first run are displayed."""
    result = simulate(tmp_path, STALE, *options)
    assert result.exit_code == 1, result.output
    assert result.output.count("a run begins") == (1 if options else 2)
    assert result.output.count("the file is read") == 1


def test_prints_stay_out_of_json(tmp_path: Path) -> None:
    result = simulate(tmp_path, STALE, "--json")
    assert json.loads(result.stdout)["holds"] is False
    assert "a run begins" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("source", "line"), [(ENDLESS, 10), ("while True:\n    pass\n", 1)])
def test_infinite_loop_error_names_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, line: int
) -> None:
    monkeypatch.setattr(watchdog, "STALL_TIMEOUT_SECONDS", 0.2)
    monkeypatch.setattr(command, "STALL_TIMEOUT_SECONDS", 0.2)
    result = simulate(tmp_path, source)
    assert result.exit_code == 2
    locations = [f"mine.py, line {number}:" for number in (line - 1, line, line + 1)]
    assert any(location in result.output for location in locations), result.output


SHARED = """
from analysis.simulation import Register

values = {"value": None}

class Mine(Register):
    values = {"value": None}
    value = None

    def read(self):
        return READ

    def write(self, value):
        WRITE
"""


@pytest.mark.parametrize(
    ("read", "write", "name"),
    [
        ("values['value']", "values['value'] = value", "values"),
        ("self.values['value']", "self.values['value'] = value", "Mine.values"),
        ("Mine.value", "Mine.value = value", "Mine.value"),
    ],
)
def test_shared_variable_invalidates_check(tmp_path: Path, read: str, write: str, name: str) -> None:
    result = simulate(tmp_path, SHARED.replace("READ", read).replace("WRITE", write))
    assert result.exit_code == 2
    assert name in re.findall(r"\w+(?:\.\w+)?", result.output)


@pytest.mark.parametrize("check", ["linearizable", "none"])
def test_search_with_an_error_is_inconclusive(tmp_path: Path, check: str) -> None:
    source = SHARED.replace("READ", "missing").replace("WRITE", "pass")
    result = simulate(tmp_path, source, "--search", "2", "--nodes", "1", "--seed", "2", "--check", check)
    assert result.exit_code == 2
    assert "NameError" in result.output
    assert result.output.splitlines()[-1].startswith("the search is inconclusive")


def test_abandoned_request_may_time_out(tmp_path: Path) -> None:
    write = "self.value = value; asyncio.ensure_future(self.ask(self.id, Read(), timeout=0))"
    source = SHARED.replace("READ", "self.value").replace("WRITE", write)
    result = simulate(
        tmp_path, f"import asyncio\nfrom analysis.simulation import Read{source}", "--nodes", "1"
    )
    assert result.exit_code == 0, result.output


def test_instance_attributes_are_not_shared(tmp_path: Path) -> None:
    source = SHARED.replace("READ", "self.value").replace("WRITE", "self.value = value")
    result = simulate(tmp_path, source, "--nodes", "1")
    assert result.exit_code == 0, result.output


@pytest.mark.wording
def test_reports_unreproducible_violation(tmp_path: Path) -> None:
    """Later seeds of a search see the state that earlier seeds left in a shared variable."""
    source = SHARED.replace("READ", "values['value']").replace("WRITE", "values['value'] = value")
    result = simulate(tmp_path, source, "--search", "3")
    assert result.exit_code == 2
    assert "the run cannot be repeated" in result.output


@pytest.mark.parametrize("beginning", ["self", "self, surroundings"])
def test_reports_missing_super_init(tmp_path: Path, beginning: str) -> None:
    source = SHARED.replace("READ", "self.mine").replace("WRITE", "self.mine = value")
    result = simulate(tmp_path, source + f"\n    def __init__({beginning}):\n        self.mine = None\n")
    assert result.exit_code == 2
    assert "line 16: TypeError: Mine.__init__()" in result.output
    assert "super().__init__(surroundings)" in result.output


def test_reports_class_sent_as_message(tmp_path: Path) -> None:
    source = SHARED.replace("READ", "None").replace("WRITE", "self.send(self.others, Read)")
    result = simulate(tmp_path, source.replace("import Register", "import Read, Register"))
    assert result.exit_code == 2
    assert re.search(r"line 14: TypeError: .*Read\(\)", result.output)


def test_watchdog_allows_progressing_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "STALL_TIMEOUT_SECONDS", 0.02)
    events = 0

    def progress() -> int:
        return events

    with watchdog.detect_stall(progress):
        ends = time.process_time() + 0.2
        while time.process_time() < ends:
            events += 1


def test_late_watchdog_check_does_not_abort_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "STALL_TIMEOUT_SECONDS", 0.02)
    events = 0
    switch_interval = sys.getswitchinterval()
    with watchdog.detect_stall(lambda: events):
        sys.setswitchinterval(10)  # Keep the watchdog thread from running.
        ends = time.process_time() + 0.2
        while time.process_time() < ends:
            events += 1
        sys.setswitchinterval(switch_interval)
        time.sleep(0.1)  # No progress, but no CPU time either.


@pytest.mark.parametrize(
    ("read", "told"),
    [
        (
            "return max(self.quorum([], 0))",
            "read: line 6: TypeError: 'coroutine' object is not iterable",
        ),
        (
            "return await self.ask(self.id, Get())",
            "@endpoint(Get)",
        ),
        ("return self.write()", "line 6: TypeError: Mine.write() missing 1 required positional argument"),
    ],
)
def test_reports_beginner_mistakes(tmp_path: Path, read: str, told: str) -> None:
    source = (
        "from analysis.simulation import Register\n"
        "class Get:\n"
        "    pass\n"
        "class Mine(Register):\n"
        "    async def read(self):\n"
        f"        {read}\n"
        "    def write(self, value):\n"
        "        pass\n"
    )
    result = simulate(tmp_path, source)
    assert result.exit_code == 2, "it is no success"
    assert told in result.output
    assert "coroutine" not in told or "await" in result.output


@pytest.mark.slow
def test_run_finishes_under_profiler() -> None:
    program = "from analysis.simulation.run import *; simulate(Settings('abd', steps=50))"
    profiled = f"import sys; sys.setprofile(lambda *_: None); {program}"
    subprocess.run([sys.executable, "-c", profiled], check=True, timeout=120)


READ_ONLY_REGISTER = """
from analysis.simulation import Register

class Mine(Register):
    def read(self):
        return self.storage.get("value")
"""

COUNTER_ON_REGISTER = """
from dataclasses import dataclass
from analysis.simulation import Read, Register, endpoint
from analysis.simulation.checkers.models import Counter
from analysis.simulation.clients import Client

@dataclass(frozen=True)
class Add:
    amount: int

class Adder(Client):
    model = Counter()

    async def operate(self):
        if self.reads_next():
            await self.call("read", Read())
        else:
            await self.call("add", Add(1), argument=1, result=lambda answer: None)

class Mine(Register):
    client = Adder

    @endpoint(Add)
    def add(self, message, sender):
        self.storage["count"] = self.read() + message.amount

    def read(self):
        return self.storage.get("count", 0)
"""


@pytest.mark.parametrize(
    ("source", "options"),
    [(READ_ONLY_REGISTER, ("--roles", "reader")), (COUNTER_ON_REGISTER, ("--nodes", "1"))],
    ids=["readers", "own client"],
)
def test_a_register_needs_no_write_method_if_no_client_writes(tmp_path, source, options):
    result = simulate(tmp_path, source, *options)
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize("options", [(), ("--script", "n1:write", "--complete")])
def test_a_write_to_a_register_without_the_method_is_an_error(tmp_path, options):
    result = simulate(tmp_path, READ_ONLY_REGISTER, *options)
    assert (result.exit_code, "write(self, value)" in result.output) == (2, True)
