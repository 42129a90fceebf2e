"""The `simulate` command: exit status, error messages and output files."""

import json
import re
import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from analysis.__main__ import commands
from analysis.simulation import delays, faults

MANUAL = (Path(__file__).parents[3] / "docs/learning/simulator.md").read_text()
REFERENCE = (Path(__file__).parents[3] / "docs/reference/simulator.md").read_text()

NODE = """
from analysis.simulation.messages import Read, Write
from server.cluster.endpoints import endpoint
from server.cluster.node import Node

class Mine(Node):
    @endpoint(Read)
    def read(self, message, sender):
        return self.storage.get("value")

    @endpoint(Write)
    def write(self, message, sender):
        self.storage["value"] = message.value
"""

SHARING = """
from dataclasses import dataclass, field
from analysis.simulation.messages import Read
from server.cluster.endpoints import endpoint, timer
from server.cluster.node import Node

@dataclass(frozen=True)
class Seen:
    names: list

class Mine(Node):
    names = None

    @timer(0.1)
    def tell(self):
        self.names = self.names or []
        for other in self.others:
            self.send(other, Seen(self.names))

    @endpoint(Seen)
    def hear(self, message, sender):
        message.names.append(self.id)

    @endpoint(Read)
    def read(self, message, sender):
        return self.names or None
"""


def simulate(*arguments: str | int | Path) -> Result:
    return CliRunner().invoke(commands, ["simulate", *map(str, arguments)])


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "mine.py"
    path.write_text(NODE)
    return path


def test_exit_status_reflects_verdict(file: Path) -> None:
    holds = simulate(file, "--nodes", 1, "--steps", 500)
    assert (holds.exit_code, holds.stderr) == (0, "")
    assert "linearizable" in holds.stdout
    broken = simulate(file, "--nodes", 2, "--steps", 500, "--no-shrink")
    assert broken.exit_code == 1
    assert "not linearizable" in broken.stdout
    assert broken.stdout.count("\n  c") >= 2
    assert simulate(file, "--nodes", 2, "--steps", 500, "--check", "none").exit_code == 0


def test_violation_includes_shrunk_command(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("analysis.simulation.shrink.FINAL_PASS_SEEDS", 30)
    found = json.loads(simulate(file, "--nodes", 3, "--steps", 300, "--skew", 1, "--json").stdout)
    shrunk = found["shrunk"]
    assert shrunk["operations"]["called"] <= 4 < found["operations"]["called"]
    assert shrunk["faults"] == []
    arguments = shlex.split(shrunk["command"])
    assert arguments[1:5] == ["-m", "analysis", "simulate", str(file)]
    again = simulate(*arguments[4:], "--no-shrink")
    assert again.exit_code == 1
    assert shrunk["sentence"].partition(": ")[2] in again.stdout


def test_run_without_responses_is_inconclusive(file: Path) -> None:
    assert json.loads(simulate(file, "--nodes", 1, "--steps", 500, "--json").stdout)["holds"] is True
    file.write_text(NODE.replace("@endpoint(Read)", "").replace("@endpoint(Write)", ""))
    unanswered = simulate(file, "--nodes", 1, "--steps", 500, "--json")
    assert unanswered.exit_code == 2, "it is no success"
    result = json.loads(unanswered.stdout)
    assert (result["holds"], result["operations"]["completed"]) == (None, 0)


def test_messages_share_no_state(file: Path) -> None:
    """The receiver mutates a message, which must not affect the sender's copy."""
    file.write_text(SHARING)
    assert simulate(file, "--nodes", 2, "--steps", 500).exit_code == 0


@pytest.mark.parametrize("decorator", ["endpoint", "timer"])
def test_reports_decorator_without_parentheses(file: Path, decorator: str) -> None:
    file.write_text(f"from server.cluster.endpoints import {decorator}\n@{decorator}\ndef read(): ...\n")
    assert f"@{decorator}" in simulate(file).stderr


def test_aborted_check_is_inconclusive(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("analysis.simulation.checkers.linearizability.MAX_CONFIGURATIONS", 1)
    found = simulate("majority", "--clients", 8, "--steps", 500, "--pause-between", 0)
    assert found.exit_code == 2
    assert " 1 configurations" in found.stdout


def test_interrupt_exits_with_130(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*args: object, **kwargs: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("analysis.simulation.run.simulate", interrupted)
    assert simulate("majority").exit_code == 130


def test_json_has_statistics_and_counterexample(file: Path) -> None:
    options = ("--nodes", 2, "--steps", 500, "--crash", "n1@100:200", "--skew", 1)
    found = simulate(file, *options, "--json", "--no-shrink")
    result = json.loads(found.stdout)
    assert (result["holds"], result["check"], result["seed"]) == (False, "linearizable", 1)
    assert len(result["contradiction"]) >= 2
    assert result["faults"][0] == "--crash n1@100:200"
    assert result["faults"][1].startswith("--skew n")
    assert result["operations"]["called"] > result["operations"]["completed"] > 0
    assert result["messages"]["sent"] > result["messages"]["lost"] > 0


def test_writes_trace_and_replay(file: Path, tmp_path: Path) -> None:
    trace, page = tmp_path / "trace.jsonl", tmp_path / "replay.html"
    options = (file, "--nodes", 2, "--steps", 300, "--no-shrink", "--trace", trace)
    assert simulate(*options, "--replay", page).exit_code == 1
    lines = [json.loads(line) for line in trace.read_text().splitlines()]
    assert (lines[0]["e"], lines[-1]["e"], lines[-1]["holds"]) == ("run", "verdict", False)
    invoked = {line["op"] for line in lines if line["e"] == "invoke"}
    assert lines[-1]["operations"]
    assert set(lines[-1]["operations"]) <= invoked
    assert [line["t"] for line in lines[1:]] == sorted(line["t"] for line in lines[1:])
    assert "<html" in page.read_text()
    first = trace.read_text()
    simulate(*options)
    assert trace.read_text() == first


def test_accepts_utf_8_bom(file: Path) -> None:
    file.write_text("\ufeff" + NODE)
    assert simulate(file, "--nodes", 2, "--steps", 300, "--no-shrink").exit_code == 1, "it runs, and is wrong"


@pytest.mark.parametrize(
    ("code", "sentence"),
    [
        ("x = (", "mine.py, line 1: '(' was never closed"),
        ("import json\n\nraise KeyError('no')", "mine.py, line 3: KeyError: 'no'"),
        ("import nowhere", "mine.py, line 1: ModuleNotFoundError: No module named 'nowhere'"),
        ("x = 1", "Node"),
        ("from server.cluster.node import Node", "Node"),
        (NODE + "    client = int\n", "Mine.client"),
        (
            NODE + "    @endpoint(Read)\n    def other(self, message, sender): ...\n",
            "mine.py, line 14: Mine",
        ),
        ("\0", "mine.py"),
        ("raise SystemExit(0)", "mine.py, line 1: SystemExit: 0"),
        (NODE + "        raise SystemExit(0)\n", "mine.py, line 14: SystemExit: 0"),
    ],
)
def test_file_errors_name_line(file: Path, code: str, sentence: str) -> None:
    file.write_text(code)
    refused = simulate(file)
    assert refused.exit_code == 2
    assert sentence in refused.stderr
    assert "Traceback" not in refused.output


def test_missing_file_lists_builtin_algorithms(tmp_path: Path) -> None:
    for path in ("nowhere.py", tmp_path):
        refused = simulate(path)
        assert refused.exit_code == 2
        assert "majority" in refused.stderr
    (tmp_path / "binary.py").write_bytes(b"pass\n\xff\xfe")
    assert "binary.py: line 2 " in simulate(tmp_path / "binary.py").stderr


@pytest.mark.wording
@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        (["--delay", "0"], "at least 0.01 steps"),
        (["--delay", "10:1"], "the smaller first"),
        (["--delay", "fast"], "is not a valid delay: write 5, 1:10, exponential:MEAN"),
        (["--delay", "nan"], "must be between 0 and"),
        (["--loss", "1.5"], "0<=x<=1"),
        (["--loss", "nan"], "is not a number"),
        (["--crash", "n9@100"], "--crash n9@100: there is no n9; there are n1, n2"),
        (["--crash", "n1@200:100"], "the end must be later than the start"),
        (["--crash", "n1"], "'n1' is not a valid crash: write n1@100 (for ever)"),
        (["--crash", "1000"], "at most 100 can be drawn"),
        (["--crash", "2:kept"], "is not a valid crash"),
        (["--pause", "@1:2"], "the node is missing"),
        (["--partition", "n1@100"], "two groups or more"),
        (["--partition", "n1,n2/n2@100"], "two groups or more"),
        (["--partition", "n1/n7@100"], "there is no n7"),
        (["--slow", "n1,n1@1:2x3"], "a link has two ends"),
        (["--slow", "n1,c9@1:2x3"], "there is no c9"),
        (["--skew", "n1@1x0"], "the factor must be between"),
        (["--skew", "n1@nanx1"], "is not a valid skew"),
        (["--roles", "boss"], "--roles: write both, reader or writer"),
        (["--nodes", "0"], "1<=x<=100"),
        (["--check", "everything"], "'everything' is not one of"),
        (["--trace", "/nowhere/trace"], "/nowhere/trace: No such file or directory"),
    ],
)
def test_rejects_invalid_options(options: list[str], sentence: str) -> None:
    refused = simulate("majority", "--steps", 10, *options)
    assert refused.exit_code == 2
    assert sentence in refused.stderr
    assert "Traceback" not in refused.output


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("crash", "n1@100"),
        ("crash", "n1@100:200"),
        ("crash", "n1@100:200:lost"),
        ("crash", "n1@100:lost"),
        ("pause", "n2@0.5:9"),
        ("partition", "n1,n2/n3/n4,c1@100:300"),
        ("slow", "n1,n2@100:300x10"),
        ("slow", "n1,n2@100x0.5"),
        ("skew", "n1@0x1.1+50"),
        ("skew", "n1@7x0.5"),
    ],
)
def test_fault_round_trip(kind: str, text: str) -> None:
    fault = faults.parse_fault(kind, text)
    assert (fault.option, str(fault)) == (f"--{kind}", text)


@pytest.mark.parametrize("text", ["5", "1:10", "exponential:5", "lognormal:5:0.8"])
def test_delay_round_trip(text: str) -> None:
    assert str(delays.parse_delay(text)) == text


def extract_code_block(page: str, name: str) -> str:
    """Return the code block for a named file in a manual page."""
    code = re.search(rf"`{name}`:\n\n```python\n(.*?)```", page, re.DOTALL)
    assert code
    return code[1]


@pytest.mark.wording
def test_manual_first_run_matches_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    code = extract_code_block(MANUAL, "mine.py")
    assert len([line for line in code.splitlines() if line]) <= 10
    Path("mine.py").write_text(code)
    shown = re.search(r"\$ python -m analysis simulate mine.py\n(.*?)Shrunk: ", MANUAL, re.DOTALL)
    assert shown
    assert simulate("mine.py", "--no-shrink").stdout == shown[1]


@pytest.mark.parametrize("name", ["central.py", "counting.py"])
def test_manual_examples_behave_as_documented(name: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text(extract_code_block(MANUAL, name))
    found = re.findall(rf"^\$ python -m analysis simulate {name}(.*)$", MANUAL, re.MULTILINE)
    results = [simulate(tmp_path / name, "--no-shrink", *shlex.split(options)) for options in found]
    assert [result.exit_code for result in results] == [0, 1]


@pytest.mark.parametrize("name", ["mine.py", "central.py"])
def test_manual_does_not_solve_the_first_exercise(name: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text(extract_code_block(MANUAL, name))
    assert simulate(tmp_path / name, "--exercise", "copies").exit_code == 1


def test_manual_notebook_example_shows_a_violation(capsys: pytest.CaptureFixture[str]) -> None:
    shown = re.search(r"In Python:\n\n```python\n(.*?)```", REFERENCE, re.DOTALL)
    assert shown
    exec(shown[1], {})
    assert capsys.readouterr().out.startswith("not linearizable")


@pytest.mark.wording
def test_manual_exhaustive_search_matches_output() -> None:
    shown = re.search(r"\$ python -m analysis simulate ([^\n]* --complete)\n(.*?)```", MANUAL, re.DOTALL)
    assert shown
    assert simulate(*shown[1].split()).stdout == shown[2]
