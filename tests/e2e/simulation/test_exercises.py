"""The exercises grade correct and incorrect solutions accurately, and `grade` writes a table for a class."""

import csv
import json
import random
import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner

from analysis.__main__ import commands
from analysis.simulation import exercises, run
from analysis.simulation.options import parse_settings
from analysis.simulation.search import settings_to_args
from analysis.simulation.trials import TrialGrade, summarize_results
from tests.support.simulation import mutation
from tests.support.simulation.student_solutions import (
    MISTAKES,
    PREAMBLE,
    SUBMISSIONS,
    VOLATILE_STORAGE,
    WAIT_ALL,
    correct_solution,
    grade_source,
    list_right_solutions,
    mutated_solution,
    reference_solution,
    submitted_solution,
)

EXERCISES = exercises.load_exercises()
COUNTER_IN_A_RING = """
import collections

class Mine(Counter):
    @property
    def counts(self):
        return collections.Counter(self.storage.get("counts", {}))

    def read(self):
        return self.counts.total()

    def add(self, amount):
        self.storage["counts"] = self.counts + collections.Counter({self.id: amount})

    @endpoint(Put)
    def put(self, message, sender):
        self.storage["counts"] = self.counts | message.data

    @timer(1)
    def pass_on(self):
        self.send(self.nodes[self.nodes.index(self.id) - 1], Put(self.counts))
"""


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("exercise", "old", "new"),
    [
        pytest.param(*row, marks=[pytest.mark.long] if place else [])
        for name in EXERCISES
        for place, row in enumerate(row for row in MISTAKES if row[0] == name)
    ],
)
def test_counterexample_reproduces_from_its_options(
    tmp_path: Path, exercise: str, old: str, new: str
) -> None:
    (path := tmp_path / "mine.py").write_text(mutated_solution(exercise, old, new))
    result = grade_source(exercise, path.read_text())[-1]
    assert result.grade is TrialGrade.WRONG
    assert result.run
    verdict = run.simulate(parse_settings(str(path), settings_to_args(result.run)), record=False).verdict
    assert verdict.holds is False
    assert verdict.sentence in result.sentence
    assert len(summarize_results([result])) < 600


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("exercise", "mistake"),
    [
        pytest.param(name, mistake, marks=[pytest.mark.long] if place else [])
        for name, programs in SUBMISSIONS.items()
        for place, mistake in enumerate(programs["mistakes"])
    ],
)
def test_rejects_independent_submissions(exercise: str, mistake: str) -> None:
    assert grade_source(exercise, submitted_solution(exercise, mistake))[-1].grade is TrialGrade.WRONG


@pytest.mark.parametrize(
    ("exercise", "old", "new", "fact"),
    [
        ("unique-ids", *VOLATILE_STORAGE, "`self.storage`"),
        ("copies", WAIT_ALL, "pass", "n2"),
    ],
)
def test_guess_follows_the_simplified_run(exercise: str, old: str, new: str, fact: str) -> None:
    result = grade_source(exercise, mutated_solution(exercise, old, new))[-1]
    assert fact in result.mistake


@pytest.mark.parametrize(
    ("number", "grade"),
    [("randrange(10**9)", "WRONG"), ("random() // 1e-7", "WRONG"), ("getrandbits(128)", "RIGHT")],
)
def test_random_ids_need_enough_bits(number: str, grade: str) -> None:
    source = mutated_solution("unique-ids", "self.id, count", f"self.rng.{number}")
    assert grade_source("unique-ids", source, is_brief=True)[-1].grade.name == grade


@pytest.mark.sampled(2)
@pytest.mark.parametrize("exercise", EXERCISES)
def test_alternative_solutions_pass_the_start_of_each_trial(exercise: str) -> None:
    assert grade_source(exercise, correct_solution(exercise), is_brief=True)[-1].grade is TrialGrade.RIGHT


@pytest.mark.long
def test_messages_keep_their_type_through_all_trials() -> None:
    results = grade_source("counter", PREAMBLE + COUNTER_IN_A_RING)
    assert {result.grade for result in results} == {TrialGrade.RIGHT}
    assert max(result.nodes for result in results) == EXERCISES["counter"].max_nodes
    assert max(result.operations for result in results) >= 500
    # Each of 7 nodes sends one message per second for 30 s. An update waits up to 1 s, then takes 5 hops.
    assert results[-1].cost == {"messages": 2.1, "seconds": pytest.approx(5.6, abs=0.6), "converges": True}


@pytest.mark.long
@pytest.mark.parametrize(
    ("exercise", "solution"),
    [(name, solution) for name in EXERCISES for solution in list_right_solutions(name)],
)
def test_right_solutions_pass(exercise: str, solution: str) -> None:
    results = grade_source(exercise, list_right_solutions(exercise)[solution])
    assert {result.grade for result in results} == {TrialGrade.RIGHT}


@pytest.mark.parametrize("period", ["1.0", "4.0"], ids=["too many messages", "too slow"])
def test_budget_rejects_gossip_between_all_nodes(period: str) -> None:
    source = reference_solution("broadcast").replace("timer(1.0)", f"timer({period})")
    result = grade_source("efficient-broadcast", source, is_brief=True)[-1]
    assert (result.grade, result.run) == (TrialGrade.WRONG, None)
    assert result.cost
    assert (result.cost["messages"] > 4, result.cost["seconds"] > 3) == (period == "1.0", period == "4.0")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("exercise", EXERCISES)
def test_a_sample_of_mutants_is_rejected(exercise: str) -> None:
    mutants = mutation.list_mutants(exercise)
    assert set(mutation.RIGHT_MUTANTS.get(exercise, ())) <= {mutant.name for mutant in mutants}
    for mutant in random.Random(1).sample([mutant for mutant in mutants if not mutant.is_known_right], 2):
        assert mutation.grade_mutant(mutant) is not TrialGrade.RIGHT, mutant.name


@pytest.mark.parametrize("exercise", EXERCISES)
def test_task_is_a_start_file_that_runs_and_is_wrong(exercise: str) -> None:
    printed = CliRunner().invoke(commands, ["simulate", "--exercise", exercise, "--task"])
    assert printed.exit_code == 0
    text = " ".join(printed.stdout.split())
    assert "".join(EXERCISES[exercise].text.split()) in "".join(text.split())
    assert EXERCISES[exercise].hints[-1] not in text
    assert grade_source(exercise, printed.stdout + "\nRefusedError\n")[-1].grade is TrialGrade.WRONG


def test_task_needs_an_exercise() -> None:
    assert CliRunner().invoke(commands, ["simulate", "--task"]).exit_code == 2


def test_error_gets_no_consistency_verdict(tmp_path: Path) -> None:
    (path := tmp_path / "mine.py").write_text(EXERCISES["copies"].start + "        assert value < 5\n")
    outcome = run.simulate(parse_settings(str(path), ["--exercise", "atomic", "--steps", "200"]))
    assert outcome.errors
    assert outcome.verdict.holds is None


@pytest.mark.wording
@pytest.mark.parametrize(
    ("exercise", "old", "new", "words"),
    [
        ("copies", "def write", "def store", "Mine has no method write(self, value)"),
        ("copies", "await self", "self", "write: line 20: await is missing before wait_all(…)"),
        (
            "copies",
            "self.ask(node,",
            "self.ask(self.nodes,",
            "line 19: TypeError: ('n1', 'n2') is not a node id",
        ),
        ("copies", "Mine(Register)", "Mine(Node)", "wants a subclass of Register"),
        ("unique-ids", "self.id, count", "__import__('uuid').uuid4()", "cannot be repeated"),
        (
            "counter",
            "def read(self):",
            "async def read(self):\n        await self.sleep(0.1)",
            "must not wait",
        ),
        ("leader", "return term", "pass", "expects an integer"),
    ],
)
def test_reports_ungradable_solution(exercise: str, old: str, new: str, words: str) -> None:
    results = grade_source(exercise, mutated_solution(exercise, old, new))
    assert results[-1].grade is TrialGrade.FAILS
    assert words in summarize_results(results)


def test_solution_cannot_override_check(tmp_path: Path) -> None:
    lenient = "\nMine.client = type('Kind', (Mine.client,), {'check': 'none'})\n"
    (tmp_path / "mine.py").write_text(mutated_solution("copies", WAIT_ALL, "pass") + lenient)
    words = ["simulate", str(tmp_path / "mine.py"), "--exercise", "copies", "--json"]
    findings = CliRunner().invoke(commands, words)
    again = CliRunner().invoke(commands, shlex.split(json.loads(findings.stdout)["command"])[3:])
    assert (findings.exit_code, again.exit_code) == (1, 1)


def grade_folder(folder: Path, files: dict[str, str], *options: str) -> dict[str, dict[str, str]]:
    for name, source in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(source)
    result = CliRunner().invoke(commands, ["grade", str(folder), "--csv", str(folder / "all.csv"), *options])
    assert result.exit_code == 0, result.output
    assert len(result.stdout.splitlines()) == len(files)
    return {row["file"]: row for row in csv.DictReader((folder / "all.csv").read_text().splitlines())}


def test_grade_writes_class_table(tmp_path: Path) -> None:
    files = {
        "ada/copies.py": correct_solution("copies") + "print('wrong')",
        "bob.py": mutated_solution("copies", WAIT_ALL, "pass"),
        "=empty.py": "",
        "exits.py": "import os; os._exit(0)",
        "hoards.py": "bytearray(2**31)",
    }
    rows = grade_folder(tmp_path, files, "--exercise", "copies")
    assert [row["grade"] for row in rows.values()] == ["fails", "right", "wrong", "fails", "fails"]
    assert "read() -> None" in rows["bob.py"]["operations"]
    assert '"holds":false' in Path(rows["bob.py"]["replay"]).read_text()
    assert "Node" in rows["'=empty.py"]["reason"]
    assert "MemoryError" in rows["hoards.py"]["reason"]


def test_grade_stops_hanging_file(tmp_path: Path) -> None:
    rows = grade_folder(
        tmp_path,
        {"sleeps.py": "import time; time.sleep(600)", "spins.py": "while True: pass"},
        "--seconds",
        "2",
    )
    assert "sleeps.py, line 1" in rows["sleeps.py"]["reason"]
    assert rows["spins.py"]["grade"] == "fails"


def test_base_class_selects_exercise(tmp_path: Path) -> None:
    rows = grade_folder(tmp_path, {"a.py": correct_solution("copies"), "b.py": EXERCISES["broadcast"].start})
    assert [(row["exercise"], row["grade"]) for row in rows.values()] == [
        ("atomic", "wrong"),
        ("broadcast", "wrong"),
    ]
