"""The exhaustive search: it misses no history, and every run that it finds can be reproduced."""

import asyncio
import json
import shlex
from collections.abc import Hashable, Iterable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from analysis.simulation import algorithm, command, options, run, trials
from analysis.simulation.checkers.history import Operation
from analysis.simulation.complete.fingerprint import StateFingerprint
from analysis.simulation.complete.search import ExhaustiveSearch
from analysis.simulation.hazards import Hazards

BROKEN = Path(__file__).parents[2] / "unit" / "simulation" / "broken"
BROKEN_WORD = shlex.quote(str(BROKEN))


def simulate(arguments: str) -> Result:
    return CliRunner().invoke(command.simulate, shlex.split(arguments))


def completed_results(history: Iterable[Operation]) -> tuple[tuple[str, str, Any], ...]:
    """The answers of a history."""
    ordered = sorted(history, key=lambda operation: (operation.client, operation.called))
    return tuple(
        (operation.client, operation.kind, operation.result) for operation in ordered if operation.completed
    )


def run_search(name: str, arguments: str, *allowed: str, duplicates: bool = True) -> ExhaustiveSearch:
    settings = options.parse_settings(name, [*arguments.split(), "--check", "none"])
    loaded = replace(algorithm.load_algorithm(name), hazards=Hazards(duplicate=duplicates))
    search = ExhaustiveSearch(settings, loaded, allowed)
    with closing(search.transitions):
        list(search.explore())
    assert search.counterexample is None
    return search


def test_reductions_lose_no_history(monkeypatch: pytest.MonkeyPatch) -> None:
    world = str(BROKEN / "abd_without_write_back.py"), "--nodes 2 --script n1:write/n2:read,n1:read"
    reduced = run_search(*world)
    monkeypatch.setattr(ExhaustiveSearch, "_is_new", lambda *_: True)
    monkeypatch.setattr(StateFingerprint, "value", lambda _: object())
    whole = run_search(*world, duplicates=False)
    assert whole.runs > 3 * reduced.runs
    assert whole.histories.keys() == reduced.histories.keys()


def test_immediate_responses_lose_no_history() -> None:
    world = str(BROKEN / "abd_without_write_back.py"), "--nodes 3 --script n1:write/n2:read,n3:read"
    assert run_search(*world).histories.keys() == run_search(*world, duplicates=False).histories.keys()


def test_covers_all_random_histories() -> None:
    words = "--nodes 3 --script n1:write,n3:read/n2:write,n1:read"
    complete = {
        completed_results(seen.operations.values())
        for seen in run_search("write_all", words, duplicates=False).histories.values()
    }
    settings = options.parse_settings("write_all", [*words.split(), "--delay", "1:40"])
    outcomes = (run.simulate(replace(settings, seed=seed), record=False) for seed in range(100))
    drawn = {completed_results(outcome.history.values()) for outcome in outcomes}
    assert len(drawn) >= 3
    assert drawn <= complete


def test_explores_containerized_replica_requests() -> None:
    """A like is answered only when the answer of another replica has arrived."""
    settings = options.parse_settings(
        "lazy_likes", ["--nodes", "3", "--script", "n1:like/n2:read", "--check", "none"]
    )
    search = ExhaustiveSearch(
        settings, algorithm.load_algorithm("lazy_likes"), warmup_seconds=trials.WARMUP_SECONDS
    )
    with closing(search.transitions):
        list(search.explore())
    counts = {
        tuple(result for *_, result in completed_results(seen.operations.values()))
        for seen in search.histories.values()
    }
    assert {(1, 0), (1, 1)} == {each for each in counts if len(each) == 2}


def test_fingerprint_covers_coroutine_state() -> None:
    async def adds(numbers: list[int]) -> Any:
        return numbers.pop() + await asyncio.sleep(0, 0)

    async def loops() -> None:
        for _ in [0, 0, 0]:
            await asyncio.sleep(0)

    async def nests(outer: Any) -> None:
        for _ in outer:
            for _ in (0, 0):
                await asyncio.sleep(0)

    def after(work: Any, steps: int = 1) -> Hashable:
        with closing(work):
            for _ in range(steps):
                work.send(None)
            return StateFingerprint().add(work).value()

    assert after(adds([1])) == after(adds([1])) != after(adds([2]))
    assert after(loops()) == after(loops()) != after(loops(), 2)
    for outer in ([0, 0, 0], "aaa", b"aaa", range(3)):
        assert len({after(nests(outer), steps) for steps in (*range(7), *range(7))}) == 7

    shared: list[int] = []
    assert StateFingerprint().add(shared, shared).value() != StateFingerprint().add([], []).value()
    with Path(__file__).open() as unknown:
        assert StateFingerprint().add(unknown).value() != StateFingerprint().add(unknown).value()


@pytest.mark.parametrize(
    "words",
    [
        f"{BROKEN_WORD}/abd_without_write_back.py --script n1:write/n2:read,n3:read",
        "abd --script n1:write,n2:read --allow wipe",
        "gossip_counter --script n1:add --allow wipe",
        f"{BROKEN_WORD}/bookings_without_keys.py --script n1:book,n2:left --allow timer",
        f"{BROKEN_WORD}/lazy_without_copies.py --script n1:write --allow crash",
        f"{BROKEN_WORD}/lazy_without_labels.py --script n1:write,n2:read",
        f"{BROKEN_WORD}/lazy_by_arrival.py --script n1:write/n2:write",
        f"{BROKEN_WORD}/likes_counted_twice.py --script n1:like --allow timer",
    ],
)
def test_violation_is_reproducible(words: str) -> None:
    found = simulate(f"{words} --nodes 3 --complete --json")
    assert found.exit_code == 1, found.output
    report = json.loads(found.stdout)
    again = simulate(report["command"].partition(" -m analysis simulate")[2] + " --json")
    assert again.exit_code == 1
    assert json.loads(again.stdout)["sentence"] == report["sentence"]


@pytest.mark.wording
@pytest.mark.parametrize(
    ("words", "ending"),
    [
        ("abd --script n1:write/n2:read,n3:read", "one write and two reads"),
        ("raft --script n1:write", "one write after 2.5 fault-free seconds"),
        ("primary_backup --script n1:write,n1:read", "one read after 2.5 fault-free seconds"),
        ("bookings --script n1:book,n2:left --allow crash --allow duplicate", "one crash and one duplicate"),
        (
            "lazy_likes --script n1:like,n2:read --allow duplicate",
            "one duplicate after 2.5 fault-free seconds",
        ),
        ("lazy_replication --script n1:write --allow crash", "one crash after 2.5 fault-free seconds"),
    ],
)
def test_verdict_describes_coverage(words: str, ending: str) -> None:
    result = simulate(f"{words} --nodes 3 --complete")
    assert result.exit_code == 0, result.output
    assert result.output.count("right in all ") == 2
    assert ending in result.output


@pytest.mark.wording
def test_truncated_search_reports_depth() -> None:
    words = "abd --nodes 3 --script n1:write/n2:read,n3:read --complete --effort 1500 --json"
    result = json.loads(simulate(words).output)
    assert result["summary"].startswith("right in the first")
    assert "events only" in result["trials"][0]


def test_search_that_stops_before_any_response_is_inconclusive() -> None:
    result = simulate("abd --script n1:write/n2:read --complete --effort 100 --json")
    assert (result.exit_code, json.loads(result.stdout)["holds"]) == (2, None)


def test_exhaustive_search_precedes_seeds() -> None:
    result = simulate(f"{BROKEN_WORD}/abd_without_write_back.py --search 10 --json")
    assert (result.exit_code, json.loads(result.stdout)["search"]["seeds"]) == (1, 0)


@pytest.mark.parametrize(
    ("words", "value"),
    [
        ("abd --script write", "'write'"),
        ("abd --script n9:read", "n9"),
        ("abd --script n1:fly --complete", "fly"),
        ("abd --order c1", "--script"),
        ("abd --script n1:read --order c1:crash", "c1:crash"),
        ("abd --allow crash", "--complete"),
        ("abd --complete --crash 1", "--allow"),
    ],
)
def test_rejects_invalid_search_options(words: str, value: str) -> None:
    result = simulate(words)
    assert result.exit_code == 2
    assert value in result.output.splitlines()[-1]


def test_algorithm_without_stubs_needs_seed_search(tmp_path: Path) -> None:
    base = "from analysis.simulation.algorithms.lazy_likes import LazyLikes"
    (tmp_path / "mine.py").write_text(f"{base}\nclass Mine(LazyLikes): stand_ins = {{}}")
    result = simulate(f"{tmp_path}/mine.py --complete")
    assert result.exit_code == 2
    assert "seed" in result.output.splitlines()[-1]
