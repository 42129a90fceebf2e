"""The grader finds mistakes that need long series, long waits, unusual values or well-timed faults."""

import tomllib
from pathlib import Path

import pytest

from analysis.simulation import exercises, run, trials
from analysis.simulation.exercises.worlds.plan import WorldFamily, plan_worlds
from analysis.simulation.exercises.worlds.sides import NEAR_DELAY
from analysis.simulation.faults import CrashFault, PartitionFault, SlowLinkFault
from analysis.simulation.options import parse_settings
from analysis.simulation.script import parse_script
from analysis.simulation.search import settings_to_args
from analysis.simulation.settings import STEPS_PER_SECOND
from analysis.simulation.trials import TrialGrade
from tests.support.simulation.student_solutions import grade_source, reference_solution

RARE_MISTAKES: dict[str, dict[str, str]] = tomllib.loads(
    Path(__file__).with_name("rare_mistakes.toml").read_text()
)
SHARED_CODE = """
from dataclasses import dataclass
from analysis.simulation import *
from analysis.simulation.messages import Read

[Base] = [item for item in globals().values() if hasattr(item, "endpoints") and item.__module__ == __name__]

@dataclass(frozen=True)
class Call:
    kind: object
    data: object = None

class Outbox(Counter):
    def read(self):
        return self.storage.get("count", 0)

    def add(self, amount):
        self.storage["count"] = self.read() + amount
        self.storage["number"] = self.storage.get("number", 0) + 1
        for node in self.others:
            self.storage.setdefault(node, {})[self.id, self.storage["number"]] = amount

    @timer(0.5)
    def resend(self):
        for node in filter(self.storage.get, self.others):
            self.send(node, Call("add", self.storage[node]))

    @endpoint(Call)
    def serve(self, message, sender):
        if message.kind == "add":
            self.apply(message.data)
            self.send(sender, Call("done", message.data))
        else:
            for key in message.data:
                self.storage[sender].pop(key, None)

    def apply(self, additions):
        seen = self.forget(self.storage.get("seen", {}))
        self.storage["count"] = self.read() + sum(additions[key] for key in additions if key not in seen)
        self.storage["seen"] = dict.fromkeys(additions, self.now()) | seen

    def forget(self, seen):
        return seen
"""


def format_mistake(exercise: str, mistake: str) -> str:
    return reference_solution(exercise) + SHARED_CODE + RARE_MISTAKES[exercise][mistake]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("exercise", "mistake", "family"),
    [
        ("copies", "backs up without waiting", "outlast a write"),
        ("copies", "waits for three copies at most", "far apart"),
        ("majority", "opens a circuit breaker for twelve seconds", "after failures"),
        ("atomic", "stores values as floats", "change half-way"),
        ("atomic", "repeats a failed write with a new version", "time out"),
        ("atomic", "numbers its rounds anew after a restart", "responses that arrive"),
        ("unique-ids", "names a life by its first millisecond", "crash loop"),
        ("broadcast", "waits in reads just after a restart", "updates spread"),
        ("broadcast", "compares arithmetic digests", "similar values"),
        ("counter", "remembers the last 256 additions", "series of updates"),
        ("log", "remembers values for a minute", "long waits"),
        ("log", "acknowledges before it has caught up", "far behind"),
        ("leader", "remembers its term but not its vote", "rival updates"),
    ],
)
def test_family_finds_its_kind_of_mistake(tmp_path: Path, exercise: str, mistake: str, family: str) -> None:
    (path := tmp_path / "mine.py").write_text(format_mistake(exercise, mistake))
    planned = [trial for trial in trials.exercise_trials(exercise, str(path)) if family in trial.about]

    *_, result = trials.iter_trial_results(planned, processes=1)

    assert result.grade is TrialGrade.WRONG
    assert result.run
    repeated = run.simulate(parse_settings(str(path), settings_to_args(result.run)), record=False)
    assert repeated.verdict.holds is False


CHAIN_REPLICATION = """
from dataclasses import dataclass
from analysis.simulation import Register, endpoint

@dataclass(frozen=True)
class Store:
    value: int

class Mine(Register):
    def read(self):
        return self.storage.get("value")

    async def write(self, value):
        await self.ask("n1", Store(value))

    @endpoint(Store)
    async def store(self, message, sender):
        self.storage["value"] = message.value
        if (successor := f"n{int(self.id[1:]) + 1}") in self.nodes:
            await self.ask(successor, message)
"""


@pytest.mark.long
def test_nested_requests_do_not_time_out_without_faults() -> None:
    assert grade_source("copies", CHAIN_REPLICATION)[-1].grade is TrialGrade.RIGHT


@pytest.mark.parametrize("mistake", ["waits for a second value", "polls slowly when idle"])
def test_budget_is_checked_under_uneven_load(tmp_path: Path, mistake: str) -> None:
    (path := tmp_path / "mine.py").write_text(format_mistake("efficient-broadcast", mistake))
    planned = [
        trial for trial in trials.exercise_trials("efficient-broadcast", str(path)) if trial.measures_cost
    ]

    even, *_, last = trials.iter_trial_results(planned, processes=1)

    assert (even.grade, last.grade) == (TrialGrade.RIGHT, TrialGrade.WRONG)
    assert last.cost
    assert last.cost["seconds"] > 3


@pytest.mark.long
@pytest.mark.parametrize(
    ("exercise", "mistake"), [(name, mistake) for name in RARE_MISTAKES for mistake in RARE_MISTAKES[name]]
)
def test_rare_mistake_is_rejected(exercise: str, mistake: str) -> None:
    assert grade_source(exercise, format_mistake(exercise, mistake))[-1].grade is TrialGrade.WRONG


@pytest.mark.parametrize("name", exercises.load_exercises())
@pytest.mark.parametrize("runs", [2, pytest.param(24, marks=pytest.mark.long)])
def test_worlds_keep_to_the_rules_of_the_task(name: str, runs: int) -> None:
    exercise = exercises.load_exercises()[name]
    families = [stage for stage in plan_worlds(name, "mine.py") if isinstance(stage, WorldFamily)]
    for world in (family.draw(1 + n) for family in families for n in range(min(runs, family.max_runs))):
        steps = (
            [step for client in parse_script(world.script).values() for step in client]
            if world.script
            else []
        )
        values = [step.value for step in steps if step.kind == exercise.update]
        kinds = {type(fault) for fault in world.faults}

        assert 2 <= world.nodes <= exercise.max_nodes
        assert (len(steps) or world.clients * (world.operations or 0)) <= exercise.long_run
        assert world.clients == 1 or exercise.max_clients > 1
        assert len(set(values)) == len(values) if exercise.has_distinct_values else min(values, default=1) > 0
        for fault in world.faults:
            if isinstance(fault, PartitionFault) and fault.until is not None:
                assert fault.until - fault.at <= 600 * STEPS_PER_SECOND
        if not exercise.faults:
            crashes = [fault.until for fault in world.faults if isinstance(fault, CrashFault)]
            assert crashes in ([], [None])
            assert (world.loss, world.duplicate, PartitionFault in kinds) == (0, 0, False)
            if SlowLinkFault in kinds and not crashes:  # No request may time out.
                assert str(world.delay) == NEAR_DELAY
        parsed = parse_settings("mine.py", settings_to_args(world))
        assert (parsed.script, set(parsed.faults)) == (world.script, set(world.faults))
