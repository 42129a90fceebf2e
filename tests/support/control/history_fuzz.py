"""Runs thousands of sequences of `history_machine`, and saves each one that fails instead of stopping.

    python -m tests.support.control.history_fuzz run FIRST_SEED LAST_SEED DIRECTORY
    python -m tests.support.control.history_fuzz replay FILE...

The sequences of a seed are drawn before any of them runs, so a failure does not change the others.
"""

import argparse
import gc
import random
import sys
import traceback
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from tests.support.control.history_machine import Edit, VersionHistoryMachine
from tests.support.control.history_model import Deploy, Rollback

SEQUENCES_PER_SEED = 100
STEPS = 12

Sequence = tuple[str, ...]
"""The calls of the machine's rules, as Python statements that a regression test can use."""


def draw_sequences(number: int, count: int = SEQUENCES_PER_SEED) -> list[Sequence]:
    """Return `count` sequences for the seed `number`."""
    rng = random.Random(number)
    sequences: dict[Sequence, None] = {}
    steps: list[str] = []

    def make_recorder(name: str) -> Any:
        def record(_: object, **arguments: object) -> None:
            steps.append(f"machine.{name}({', '.join(f'{k}={v!r}' for k, v in sorted(arguments.items()))})")

        record.__name__ = name
        return record

    def teardown(_: object) -> None:
        if len(steps) == STEPS:
            # Hypothesis often mutates an earlier example. Unshuffled, half of them would begin like another.
            sequences[(steps[0], *rng.sample(steps[1:], STEPS - 1))] = None
        steps.clear()

    members, state = {"teardown": teardown}, VersionHistoryMachine.setup_state()
    for each in (*state.initializers, *state.rules):
        name = each.function.__name__
        decorator: Any = initialize if each in state.initializers else rule
        members[name] = decorator(**each.arguments)(make_recorder(name))
    options = settings(
        stateful_step_count=STEPS,
        phases=[Phase.generate],
        database=None,
        derandomize=False,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    for _ in range(10):  # Some examples end early, so one round may not give enough.
        recorder = seed(rng.getrandbits(64))(type("Recorder", (RuleBasedStateMachine,), members))
        run_state_machine_as_test(
            recorder, settings=settings(options, max_examples=count - len(sequences) + 20)
        )
        if len(sequences) >= count:
            break
    return [*sequences][-count:]  # The first examples are the simplest.


def run_sequence(steps: Iterable[str]) -> tuple[list[str], str]:
    """Return the steps that ran, and the traceback of the failure that ended them, if there was one."""
    machine, finished = VersionHistoryMachine(), []
    names = {"machine": machine, "Deploy": Deploy, "Edit": Edit, "Rollback": Rollback}
    try:
        try:
            for step in steps:
                finished.append(step)
                exec(step, names)
        finally:
            machine.teardown()
    except Exception:
        return finished, traceback.format_exc()
    return finished, ""


def run_seeds(first: int, last: int, directory: Path) -> int:
    """Append "seed sequences steps failures" to the log for each seed. Return the number of failures."""
    directory.mkdir(parents=True, exist_ok=True)
    total = 0
    for number in range(first, last + 1):
        results = [run_sequence(sequence) for sequence in draw_sequences(number)]
        failures = [(index, steps, error) for index, (steps, error) in enumerate(results) if error]
        for index, steps, error in failures:
            file = directory / f"failure-{number}-{index}.txt"
            command = f"# python -m {__spec__.name} replay {file}"
            file.write_text("\n".join([command, *steps, "", error]))
        line = f"{number} {len(results)} {sum(len(steps) for steps, _ in results)} {len(failures)}"
        print(line, flush=True)
        with (directory / "log").open("a") as log:
            print(line, file=log)
        total += len(failures)
    return total


def replay(file: Path) -> bool:
    """Run a saved sequence again, and return whether it fails."""
    lines = [line for line in file.read_text().splitlines() if line.startswith("machine.")]
    steps, error = run_sequence(lines)
    print("\n".join([f"{file} fails:", *steps, error]) if error else f"{file} passes")
    return bool(error)


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare the control plane with a reference model.")
    commands = parser.add_subparsers(dest="command", required=True)
    run = commands.add_parser("run", help=f"run {SEQUENCES_PER_SEED} sequences for each seed")
    run.add_argument("first_seed", type=int)
    run.add_argument("last_seed", type=int)
    run.add_argument("directory", type=Path, help="receives the log and the sequences that fail")
    commands.add_parser("replay", help="run saved sequences").add_argument("files", nargs="+", type=Path)
    arguments = parser.parse_args()
    gc.freeze()  # With the default settings, garbage collection takes a tenth of the time.
    gc.set_threshold(50_000)
    if arguments.command == "replay":
        return int(sum(replay(file) for file in arguments.files) > 0)
    failures = run_seeds(arguments.first_seed, arguments.last_seed, arguments.directory)
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
