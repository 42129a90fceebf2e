"""A guess follows from the facts of a failing run. These runs have fixed delays, so no seed affects them."""

import pytest

from analysis.simulation import run
from analysis.simulation.algorithm import compile_algorithm
from analysis.simulation.exercises import load_exercises
from analysis.simulation.exercises.guesses import Cause, Guess, guess_cause
from analysis.simulation.options import parse_settings
from tests.unit.simulation.student_solutions import (
    PREAMBLE,
    WAIT_ALL,
    correct_solution,
    mutated_solution,
    submitted_solution,
)

IDS_WITH_AN_ATTRIBUTE = """
class Mine(Ids):
    calls = 0

    def generate(self):
        self.calls += 1
        return RESULT
"""
SHARED_READ = """
class Sharing(Mine):
    pending = None

    async def read(self):
        if self.pending is None:
            self.pending = asyncio.get_running_loop().create_future()
            value = await super().read()
            await self.sleep(1)
            self.pending.set_result(value)
        return await self.pending
"""


def examine(exercise: str, source: str, options: str) -> tuple[run.SimulationOutcome, Guess | None]:
    algorithm = compile_algorithm(source, "mine.py", "mine")
    fixed = f"--exercise {exercise} --nodes 3 --delay 5 --client-delay 1 --pause-between 0"
    outcome = run.simulate(parse_settings("mine", f"{fixed} {options}".split()), algorithm=algorithm)
    assert outcome.verdict.holds is False
    return outcome, guess_cause(outcome, algorithm)


@pytest.mark.parametrize(
    ("exercise", "source", "options", "cause", "fact"),
    [
        (
            "copies",
            mutated_solution("copies", WAIT_ALL, "pass"),
            "--script n1:write=50,n2:read",
            Cause.EARLY_ACKNOWLEDGMENT,
            "n2",
        ),
        (
            "copies",
            submitted_solution("copies", "keeps the greater value"),
            "--script n1:write=50,n1:write=40,n2:read",
            Cause.IGNORED_VALUE,
            "40",
        ),
        (
            "copies",
            mutated_solution("copies", 'get("value")', 'get("value") or None'),
            "--script n1:write=0,n2:read",
            Cause.ZERO_VALUE,
            "0",
        ),
        (
            "majority",
            submitted_solution("majority", "takes the clock as the version"),
            "--script n1:write=50,n2:write=40,n3:read --skew n1@0x1+5000",
            Cause.CLOCK_COMPARISON,
            "self.now()",
        ),
        (
            "majority",
            submitted_solution("majority", "asks the first majority only"),
            "--script n3:read --crash n1@0 --require-responses",
            Cause.NEEDS_TOO_MANY_NODES,
            "",
        ),
        (
            "atomic",
            submitted_solution("atomic", "writes back to itself"),
            "--script n1:write=50/n1:read@40,n3:read@100 --partition n1/n2,n3@12:30 --partition n1/n2,n3@90",
            Cause.MISSING_WRITE_BACK,
            "50",
        ),
        (
            "unique-ids",
            PREAMBLE + IDS_WITH_AN_ATTRIBUTE.replace("RESULT", "self.id, self.calls"),
            "--script n1:generate,n1:generate@50 --crash n1@10:20",
            Cause.LOST_ATTRIBUTE,
            "self.calls",
        ),
        (
            "unique-ids",
            PREAMBLE + IDS_WITH_AN_ATTRIBUTE.replace("RESULT", "7"),
            "--nodes 5 --script n1:generate,n4:generate@50 --crash n1@10:20",
            Cause.REPEATED_ACROSS_NODES,
            "n4",
        ),
        (
            "unique-ids",
            PREAMBLE + IDS_WITH_AN_ATTRIBUTE.replace("RESULT", "self.calls % 30"),
            "--nodes 1 --clients 1 --operations 31",
            Cause.SIZE_LIMIT,
            "31",
        ),
        (
            "broadcast",
            load_exercises()["broadcast"].start,
            "--script n1:broadcast=50",
            Cause.STOPPED_GOSSIP,
            "n2",
        ),
    ],
    ids=lambda value: value.name if isinstance(value, Cause) else "",
)
def test_guess_states_a_fact_of_the_run(
    exercise: str, source: str, options: str, cause: Cause, fact: str
) -> None:
    _, guess = examine(exercise, source, options)
    assert guess
    assert guess.cause is cause
    assert fact in guess.hint


def test_no_guess_without_a_telling_fact() -> None:
    source = submitted_solution("counter", "keeps a set of node and amount")
    assert examine("counter", source, "--script n1:add=5,n1:add=5 --steps 100")[1] is None


def test_verdict_lists_the_concurrent_read_that_causes_it() -> None:
    script = "--script n1:read/n2:write=50@30,n1:read"
    outcome, guess = examine("atomic", correct_solution("atomic") + SHARED_READ, script)
    assert outcome.verdict.operations == tuple(outcome.history)
    assert guess
    assert guess.cause is Cause.SHARED_READ
