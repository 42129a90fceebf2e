"""Student-style solutions to the exercises: correct ones, and variants with one mistake each."""

import tempfile
import tomllib
from dataclasses import replace
from pathlib import Path

from analysis.simulation import algorithm, exercises, trials

PREAMBLE = """
import asyncio
from dataclasses import dataclass
from analysis.simulation import *

@dataclass(frozen=True)
class Get:
    pass

@dataclass(frozen=True)
class Put:
    data: object
"""

QUORUMS = """
class Mine(Register):
    def mine(self):
        return self.storage.get("copy", ((0, ""), None))

    @endpoint(Get)
    def get(self, message, sender):
        return self.mine()

    @endpoint(Put)
    def put(self, message, sender):
        if message.data[0] > self.mine()[0]:
            self.storage["copy"] = message.data

    async def others_say(self, message):
        return await self.quorum([self.ask(node, message) for node in self.others], self.majority - 1)

    async def newest(self):
        return max([*await self.others_say(Get()), self.mine()], key=lambda copy: copy[0])

    async def spread(self, copy):
        self.put(Put(copy), self.id)
        await self.others_say(Put(copy))

    async def read(self):
        found = await self.newest()
        await self.spread(found)
        return found[1]

    async def write(self, value):
        (number, _), _ = await self.newest()
        await self.spread(((number + 1, self.id), value))
"""

CORRECT_SOLUTIONS = {
    "copies": """
class Mine(Register):
    def read(self):
        return self.storage.get("value")

    async def write(self, value):
        requests = [self.ask(node, Put(value)) for node in self.nodes]
        await self.wait_all(requests)

    @endpoint(Put)
    def put(self, message, sender):
        self.storage["value"] = message.data
""",
    "majority": QUORUMS.replace("await self.spread(found)", "pass"),
    "atomic": QUORUMS,
    "unique-ids": """
class Mine(Ids):
    def generate(self):
        count = self.storage["count"] = self.storage.get("count", 0) + 1
        return self.id, count
""",
    "broadcast": """
class Mine(Broadcast):
    async def read(self):
        return self.storage.get("values", set())

    def broadcast(self, value):
        self.put(Put(value), self.id)
        self.storage.setdefault("owed", []).extend((node, value) for node in self.others)

    @endpoint(Put)
    def put(self, message, sender):
        self.storage.setdefault("values", set()).add(message.data)
        return True

    @timer(0.5)
    async def repeat(self):
        owed = list(self.storage.get("owed", []))
        answers = await self.wait_all([self.ask(node, Put(value)) for node, value in owed])
        for each, answer in zip(owed, answers):
            if answer:
                self.storage["owed"].remove(each)
""",
    "efficient-broadcast": """
class Mine(Broadcast):
    def read(self):
        return self.storage.get("values", set())

    def broadcast(self, value):
        self.storage["values"] = self.read() | {value}

    @endpoint(Put)
    def exchange(self, message, sender):
        self.storage["values"] = self.read() | message.data
        return self.read()

    @timer(1)
    async def pull(self):
        if self.id != self.nodes[-1]:
            theirs = await self.ask(self.nodes[-1], Put(self.read()))
            self.storage["values"] = self.read() | theirs
""",
    "counter": """
class Mine(Counter):
    def read(self):
        return sum(self.storage.values())

    def add(self, amount):
        self.storage[self.id] = self.storage.get(self.id, 0) + amount

    @timer(1)
    def gossip(self):
        self.send(self.others, Put(self.storage))

    @endpoint(Put)
    def put(self, message, sender):
        for node, count in message.data.items():
            self.storage[node] = max(count, self.storage.get(node, 0))
""",
    "leader": """
class Mine(Election):
    @endpoint(Put)
    def vote(self, message, sender):
        if message.data > self.storage.get("term", 0):
            self.storage["term"] = message.data
            return True
        return False

    async def campaign(self):
        term = self.storage["term"] = self.storage.get("term", 0) + 1
        requests = [self.ask(node, Put(term)) for node in self.others]
        votes = await self.wait_any(requests, self.majority - 1, condition=bool)
        if len(votes) < self.majority - 1:
            raise RefusedError("lost")
        return term
""",
}
"""Correct solutions that differ from the reference solutions."""

VOLATILE_STORAGE = "self.storage", "vars(self).setdefault('memory', {})"
WAIT_ALL = "await self.wait_all(requests)"

MISTAKES = [
    # The exercise, a snippet of its solution, and the replacement.
    ("copies", WAIT_ALL, "pass"),
    ("copies", WAIT_ALL, "await self.sleep(0.6)"),
    ("copies", WAIT_ALL, "await self.quorum(requests, self.majority)"),
    ("copies", WAIT_ALL, "await self.quorum(requests, 3)"),
    ("copies", WAIT_ALL, "raise RefusedError('no')"),
    ("copies", "self.nodes", "self.others"),
    ("copies", 'return self.storage.get("value")', 'return self.storage.get("value", 0)'),
    ("majority", "self.majority - 1", "len(self.others)"),
    ("majority", "self.majority - 1", "len(self.others) // 2"),
    ("majority", "self.quorum", "self.wait_any"),
    ("majority", "_ = await self.newest()", "_ = self.mine()"),
    ("majority", "message.data[0] > self.mine()[0]", "True"),
    ("majority", *VOLATILE_STORAGE),
    ("atomic", "await self.spread(found)", "pass"),
    ("atomic", "await self.spread(found)", "self.put(Put(found), self.id)"),
    (
        "atomic",
        "await self.spread(found)",
        "await self.quorum([self.ask(n, Put(found)) for n in self.nodes], 2)",
    ),
    (
        "atomic",
        "await self.spread(found)",
        "await self.wait_all([self.ask(n, Put(found)) for n in self.nodes])",
    ),
    ("atomic", "await self.spread(found)", "self.send(self.nodes, Put(found))"),
    ("atomic", "await self.spread(found)", "self.send(self.nodes, Put(found)); await asyncio.sleep(1)"),
    ("atomic", "await self.spread(found)", "await self.spread(((found[0][0] + 1, self.id), found[1]))"),
    ("atomic", "number + 1, self.id", "number + 1, ''"),
    ("atomic", "*await self.others_say(Get()), self.mine()", "self.mine(), *await self.others_say(Get())"),
    ("atomic", "number + 1, self.id", "self.now(), self.id"),
    ("atomic", "return found[1]", "return self.mine()[1]"),
    ("unique-ids", "self.id, count", "count"),
    ("unique-ids", "self.id, count", "self.id, self.now()"),
    ("unique-ids", "self.id, count", "f'{self.id}{count}'"),
    ("unique-ids", "self.id, count", "self.rng.randrange(10**6)"),
    ("unique-ids", "self.id, count", "int(self.id[1:]) * 1000 + count"),
    ("unique-ids", *VOLATILE_STORAGE),
    ("broadcast", "if answer:", "if True:"),
    ("broadcast", "if answer:", "if answer or self.now() > 60:"),
    ("broadcast", 'setdefault("values", set()).add', 'setdefault("values", []).append'),
    ("broadcast", *VOLATILE_STORAGE),
    ("counter", "self.id", "'all'"),
    ("counter", "max(count, self.storage.get(node, 0))", "count"),
    ("counter", "max(count, self.storage.get(node, 0))", "count + self.storage.get(node, 0)"),
    ("counter", "    @timer(1)\n    def gossip(self):\n", ""),
    ("counter", *VOLATILE_STORAGE),
    ("log", '"n1"', "self.id"),
    ("log", "await self.of_majority(Exchange(log))", "pass"),
    ("log", "await self.of_majority(Exchange(longest))", "pass"),
    ("log", "message.value not in self.log", "True"),
    ("log", "len(message.log) > len(self.log)", "message.log"),
    ("log", "self.majority", "2"),
    ("log", *VOLATILE_STORAGE),
    ("leader", "message.data >", "message.data >="),
    ("leader", "message.data >", "message.data !="),
    ("leader", ", condition=bool", ""),
    ("leader", "return term", "return self.storage['term']"),
    ("leader", *VOLATILE_STORAGE),
]

SUBMISSIONS = tomllib.loads(Path(__file__).with_name("handed_in.toml").read_text())


def submitted_solution(exercise: str, mistake: str | None = None) -> str:
    """Return a solution written independently of the checks, either correct or with the given mistake."""
    text: str = SUBMISSIONS[exercise]["right"]
    for old, new in SUBMISSIONS[exercise]["mistakes"][mistake] if mistake else ():
        assert old in text
        text = text.replace(old, new)
    return PREAMBLE + text


def reference_solution(exercise: str) -> str:
    return (algorithm.BUILTIN_DIR.parent / exercises.load_exercises()[exercise].solution).read_text()


def correct_solution(exercise: str) -> str:
    return (
        PREAMBLE + CORRECT_SOLUTIONS[exercise]
        if exercise in CORRECT_SOLUTIONS
        else reference_solution(exercise)
    )


def mutated_solution(exercise: str, old: str, new: str) -> str:
    assert old in correct_solution(exercise)
    return correct_solution(exercise).replace(old, new)


def list_right_solutions(exercise: str) -> dict[str, str]:
    """Return all right solutions of an exercise by name."""
    solutions = {"reference": reference_solution(exercise)}
    if exercise in CORRECT_SOLUTIONS:
        solutions["alternative"] = correct_solution(exercise)
    if exercise in SUBMISSIONS:
        solutions["submitted"] = submitted_solution(exercise)
    return solutions


def grade_source(exercise: str, source: str, *, is_brief: bool = False) -> list[trials.TrialResult]:
    """Run the trials of an exercise in this process, up to the first that does not pass.

    With `is_brief`, each trial stops after its first few states or runs.
    """
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder, "mine.py")).write_text(source)
        planned = trials.exercise_trials(exercise, str(path))
        if is_brief:
            planned = [
                replace(trial, effort=1, min_seeds=3) for trial in planned if "long" not in trial.about
            ]
        return list(trials.iter_trial_results(planned, processes=1))
