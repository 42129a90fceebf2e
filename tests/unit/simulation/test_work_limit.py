"""The grader limits events and loop iterations, so its verdicts need no clock."""

import math
from dataclasses import replace

import pytest

from analysis.simulation import run, trials, watchdog, work_limit
from analysis.simulation.algorithm import compile_algorithm
from analysis.simulation.settings import Settings
from analysis.simulation.trials import Trial, TrialGrade, TrialResult

SOLUTION = """
from analysis.simulation import Ids

class Mine(Ids):
    async def generate(self):
        WORK
        return self.id
"""
WORLD = Settings("mine", 2, 1, exercise="unique-ids", script="n1:generate,n2:generate")


@pytest.fixture(autouse=True)
def _low_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "STALL_TIMEOUT_SECONDS", math.inf)
    monkeypatch.setattr(work_limit, "MAX_EVENT_ITERATIONS", 1000)
    monkeypatch.setattr(work_limit, "MAX_TRIAL_EVENTS", 200)


def grade(work: str) -> TrialResult:
    algorithm = compile_algorithm(SOLUTION.replace("WORK", work), "mine.py", "mine")
    *_, result = trials.run_trial(Trial(WORLD, seeds=1, draw=lambda _: WORLD), algorithm)
    return result


@pytest.mark.parametrize(
    ("work", "line"),
    [
        ("while True: pass", 6),
        ("for _ in range(1001): pass", 6),
        ("any(False for _ in iter(int, 1))", 6),
        ("try:\n            while True: pass\n        except BaseException: pass", 7),
    ],
)
def test_loop_that_never_yields_fails_with_its_line(work: str, line: int) -> None:
    result = grade(work)
    assert result.grade is TrialGrade.FAILS
    assert result.sentence.startswith(f"mine.py, line {line}: ")


def test_each_event_may_use_all_iterations() -> None:
    result = grade("for _ in range(1000): pass")
    assert result.grade is TrialGrade.RIGHT
    assert result.events == grade("pass").events > 0


@pytest.mark.parametrize(
    "work",
    [
        "while True: await self.sleep(0.001)",
        "for _ in range(10): [n for n in range(990)], await self.sleep(0.001)",
    ],
)
def test_too_much_work_fails(work: str) -> None:
    result = grade(work)
    assert result.grade is TrialGrade.FAILS
    assert "200 events" in result.sentence


def test_limits_apply_only_to_grading() -> None:
    algorithm = compile_algorithm(SOLUTION.replace("WORK", "for _ in range(2000): pass"), "mine.py", "mine")
    assert run.simulate(replace(WORLD, exercise=None), algorithm=algorithm).verdict.holds
