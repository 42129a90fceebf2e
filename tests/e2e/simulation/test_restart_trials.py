"""The grader finds ids, versions and request numbers that a node uses again after a restart."""

from pathlib import Path

import pytest

from analysis.simulation import run, trials
from analysis.simulation.options import parse_settings
from analysis.simulation.search import settings_to_args
from analysis.simulation.trials import TrialGrade, TrialResult
from tests.support.simulation.student_solutions import PREAMBLE

EPOCHS = """
class Mine(Ids):
    epoch = count = 0

    def generate(self):
        if not self.epoch:
            self.epoch = self.storage["epoch"] = self.storage.get("epoch", 0) + 1
        self.count += 1
        return self.id, self.epoch, self.count
"""
BLOCKS = """
class Mine(Ids):
    number = None

    def generate(self):
        if self.number is None:
            self.number = self.storage.get("limit", 0)
            self.storage["limit"] = self.number + 64
        if self.number >= self.storage["limit"]:
            self.storage["limit"] = self.number + 64
        self.number += 1
        return self.id, self.number
"""
NUMBERED_WRITES = """
class Mine(Register):
    async def call(self, message):
        return await self.quorum([self.ask(node, message) for node in self.nodes], self.majority)

    async def read(self):
        newest = max(await self.call(Get()), key=lambda copy: copy[0])
        await self.call(Put(newest))
        return newest[1]

    async def write(self, value):
        version = max(copy[0][0] for copy in await self.call(Get())) + 1
        self.storage["number"] = self.storage.get("number", 0) + 1
        await self.call(Put(((version, self.id, self.storage["number"]), value)))

    @endpoint(Get)
    def get(self, message, sender):
        return self.storage.get("copy", ((0,), None))

    @endpoint(Put)
    def put(self, message, sender):
        self.storage["copy"] = max(self.get(message, sender), message.data, key=lambda copy: copy[0])
"""
NUMBERED_REQUESTS = """
@dataclass(frozen=True)
class Response:
    number: int
    copy: tuple

class Mine(Register):
    responses = None

    async def call(self, copy):
        self.storage["number"] = self.storage.get("number", 0) + 1
        responses = self.responses = {}
        for node in self.nodes:
            self.send(node, Put((self.storage["number"], copy)))
        while len(responses) < self.majority:
            await self.sleep(0.05)
        return max(responses.values())

    async def read(self):
        return (await self.call((0, None)))[1]

    async def write(self, value):
        await self.call(((await self.call((0, None)))[0] + 1, value))

    @endpoint(Put)
    def put(self, message, sender):
        number, copy = message.data
        self.storage["copy"] = max(self.storage.get("copy", (0, None)), copy)
        self.send(sender, Response(number, self.storage["copy"]))

    @endpoint(Response)
    def collect(self, message, sender):
        if self.responses is not None and message.number == self.storage["number"]:
            self.responses[sender] = message.copy
"""
VOLATILE_NUMBER = {
    'self.storage["number"]': "self.number",
    'self.storage.get("number", 0)': 'getattr(self, "number", 0)',
}


def run_restart_trial(exercise: str, path: Path, source: str, about: str = "restarts") -> TrialResult:
    path.write_text(PREAMBLE + source)
    planned = [trial for trial in trials.exercise_trials(exercise, str(path)) if about in trial.about]
    *_, result = trials.iter_trial_results(planned, processes=1)
    return result


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("exercise", "source", "mistake"),
    [
        ("unique-ids", EPOCHS, {"self.epoch, self.count": 'f"{self.epoch}{self.count}"'}),
        ("unique-ids", EPOCHS, {"self.epoch, self.count": "self.epoch * 1000 + self.count"}),
        ("unique-ids", BLOCKS, {">=": ">"}),
        ("atomic", NUMBERED_WRITES, VOLATILE_NUMBER),
        ("majority", NUMBERED_REQUESTS, VOLATILE_NUMBER),
    ],
    ids=["no separator", "overflow", "late reservation", "write number", "request number"],
)
def test_only_the_mistake_is_rejected(
    tmp_path: Path, exercise: str, source: str, mistake: dict[str, str]
) -> None:
    assert run_restart_trial(exercise, tmp_path / "right.py", source).grade is TrialGrade.RIGHT

    for old, new in mistake.items():
        assert old in source
        source = source.replace(old, new)
    result = run_restart_trial(exercise, path := tmp_path / "wrong.py", source)
    assert result.grade is TrialGrade.WRONG
    assert result.run
    repeated = run.simulate(parse_settings(str(path), settings_to_args(result.run)), record=False)
    assert repeated.verdict.holds is False


@pytest.mark.parametrize("exercise", ["majority", "atomic"])
def test_version_forgotten_in_crash_is_rejected(tmp_path: Path, exercise: str) -> None:
    durable = 'self.storage["copy"] = max(self.get(message, sender),'
    volatile = 'self.storage["copy"] = self.copy = max(getattr(self, "copy", ((0,), None)),'
    wrong = NUMBERED_WRITES.replace(durable, volatile)

    right_result = run_restart_trial(exercise, tmp_path / "right.py", NUMBERED_WRITES, "duplicates")
    wrong_result = run_restart_trial(exercise, tmp_path / "wrong.py", wrong, "duplicates")

    assert (right_result.grade, wrong_result.grade) == (TrialGrade.RIGHT, TrialGrade.WRONG)


def test_duplicate_id_verdict_lists_only_the_duplicates(tmp_path: Path) -> None:
    source = EPOCHS.replace("self.epoch, self.count", 'f"{self.epoch}{self.count}"')
    result = run_restart_trial("unique-ids", tmp_path / "wrong.py", source)
    assert result.run

    outcome = run.simulate(result.run)

    first, second = (outcome.history[number] for number in outcome.verdict.operations)
    assert first.result == second.result
