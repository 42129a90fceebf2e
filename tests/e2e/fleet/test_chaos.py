"""A short form of `make chaos`, which also measures times: some faults, with replicas that are processes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from analysis import CHECKOUT
from analysis.chaos.__main__ import (
    RESULTS_END,
    RESULTS_START,
    describe_method,
    format_row,
    format_unfinished_row,
    merge_rows,
    update_page,
)
from analysis.chaos.faults import (
    ChaosSystem,
    freeze_process,
    freeze_replica,
    kill_all,
    kill_process,
    kill_replica,
    remove_busy,
)
from analysis.chaos.load import SteadyLoad
from tests.support.harness import LoadBalancer, replica_command


class LightlyLoadedSystem(ChaosSystem):
    """A system under a load that leaves processor time for other tests."""

    def make_load(self) -> SteadyLoad:
        return SteadyLoad(f"http://127.0.0.1:{self.lb.port}/home", 40.0)


@pytest.fixture(scope="module")
def system() -> Iterator[ChaosSystem]:
    """Run three replicas. Each fault ends with all of them up again."""
    # A busy machine needs any time for a replica. Requests wait for it as long as their clients do.
    long_timeouts = ("--queue-timeout", "60", "--drain-timeout", "60")
    with LoadBalancer("--command", replica_command("odd"), *long_timeouts) as lb:
        yield LightlyLoadedSystem(lb, kill_process, freeze_process)


async def test_no_request_fails_when_a_replica_is_killed(system: ChaosSystem) -> None:
    outcome = await kill_replica(system)
    assert not outcome.failed
    assert outcome.recovery is not None


async def test_no_request_fails_after_a_hanging_replica_is_detected(system: ChaosSystem) -> None:
    outcome = await freeze_replica(system)
    assert not outcome.failed
    assert outcome.recovery is not None


async def test_no_request_fails_when_a_busy_replica_is_removed(system: ChaosSystem) -> None:
    outcome = await remove_busy(system)
    assert not outcome.failed
    assert outcome.requests["200"] > 40


async def test_requests_wait_when_all_replicas_are_killed(system: ChaosSystem) -> None:
    outcome = await kill_all(system)
    assert not outcome.failed
    assert outcome.recovery is not None


def test_the_page_keeps_only_rows_of_the_same_commit_and_number_of_runs(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    baseline, kill = format_row("none", {}), format_unfinished_row("SIGKILL of a replica")

    update_page(page, [kill], describe_method(2))
    update_page(page, [baseline], describe_method(2))
    assert merge_rows(page, []) == [baseline, kill]
    assert baseline.count("|") == kill.count("|")

    update_page(page, [kill], describe_method(3))
    assert merge_rows(page, []) == [kill]
    assert "ran 3 times" in " ".join(page.read_text().split())


def test_new_results_leave_the_prose_of_the_page_alone(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    text = (CHECKOUT / "analysis/results/bench/faults.md").read_text()
    page.write_text(text)

    row = format_row("none", {})
    update_page(page, [row], "The method.")
    assert merge_rows(page, []) == [row]
    assert page.read_text().startswith(text[: text.index(RESULTS_START)])
    assert page.read_text().endswith(text[text.index(RESULTS_END) :])
