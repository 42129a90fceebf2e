"""A guess follows from the facts of a failing run. These runs have fixed delays, so no seed affects them."""

import pytest

from analysis.simulation import run
from analysis.simulation.algorithm import compile_algorithm
from analysis.simulation.exercises import load_exercises
from analysis.simulation.exercises.guesses import Cause, Guess, guess_cause
from analysis.simulation.options import parse_settings
from tests.support.simulation.student_solutions import (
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
IDS_WITH_A_WAIT = """
from analysis.simulation import Ids

class Mine(Ids):
    async def generate(self):
        count = self.storage.get("count", 0) + 1
        await self.sleep(0.1)
        self.storage["count"] = count
        return self.id, count
"""
VERSION_IN_AN_ATTRIBUTE = """
class Racing(Mine):
    async def read(self):
        self.version = 0
        return await super().read()

    async def write(self, value):
        self.version = self.mine()[0][0] + 1
        await self.others_say(Get())
        await self.spread(((self.version, self.id), value))
"""
CHECKS_ITS_TERM = """
class Careful(Mine):
    async def campaign(self):
        term = await super().campaign()
        self.is_outdated = self.storage["term"] != term
        return 1
"""


def retrying(attempts: int = 1000, pause: str = "0") -> str:
    """Return a broadcast that delivers each value to each node in a background task."""
    return f"""{PREAMBLE}
class Mine(Broadcast):
    def read(self):
        return list(self.storage)

    def broadcast(self, value):
        for node in self.nodes:
            self.run(self.deliver(node, value), "deliver")

    async def deliver(self, node, value):
        for attempt in range({attempts}):
            try:
                return await self.ask(node, Put(value))
            except NoAnswerError:
                await self.sleep({pause})

    @endpoint(Put)
    def put(self, message, sender):
        self.storage[message.data] = True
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
            Cause.NEVER_SENT,
            "n2",
        ),
        *(
            ("broadcast", source, f"--script n1:broadcast=50 --settle 2000 {faults}", cause, fact)
            for source, faults, cause, fact in (
                (retrying(attempts=1), "--nodes 2 --crash n2@0:50 --steps 60", Cause.NO_RETRANSMISSION, "n2"),
                (retrying(attempts=1), "--crash n2@0:50 --steps 60", Cause.EARLY_END_OF_RETRANSMISSION, "n3"),
                (retrying(attempts=5), "--crash n2@0:900 --steps 910", Cause.RETRANSMISSION_LIMIT, "5 times"),
                (
                    retrying(pause="2**attempt"),
                    "--crash n2@0:7500 --steps 7510",
                    Cause.UNBOUNDED_BACKOFF,
                    "33",
                ),
                (
                    retrying(),
                    "--crash n2@0:500 --crash n1@250:260 --steps 510",
                    Cause.NO_RETRANSMISSION_AFTER_RESTART,
                    "n1 restarted at step 260",
                ),
            )
        ),
        (
            "unique-ids",
            IDS_WITH_A_WAIT,
            "--script n1:generate/n1:generate",
            Cause.CHANGE_DURING_AWAIT,
            "`self.storage['count']` changed during an `await`, and line 8 then overwrote",
        ),
        (
            "leader",
            submitted_solution("leader", "returns the stored term"),
            "--script n1:campaign/n1:campaign@2",
            Cause.CHANGE_DURING_AWAIT,
            "`self.storage['term']`",
        ),
        (
            "atomic",
            correct_solution("atomic") + VERSION_IN_AN_ATTRIBUTE,
            "--script n1:write=50,n1:write=60/n1:read@26,n2:read@200",
            Cause.CHANGE_DURING_AWAIT,
            "`self.version`",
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


def test_harmless_change_during_an_await_is_not_blamed() -> None:
    source = submitted_solution("leader") + CHECKS_ITS_TERM
    _, guess = examine("leader", source, "--script n1:campaign/n1:campaign@2")
    assert guess
    assert guess.cause is Cause.REPEATED_AT_ONE_NODE


def test_verdict_lists_the_concurrent_read_that_causes_it() -> None:
    script = "--script n1:read/n2:write=50@30,n1:read"
    outcome, guess = examine("atomic", correct_solution("atomic") + SHARED_READ, script)
    assert outcome.verdict.operations == tuple(outcome.history)
    assert guess
    assert guess.cause is Cause.SHARED_READ
