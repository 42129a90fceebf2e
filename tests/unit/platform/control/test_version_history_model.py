"""The control plane's version history agrees with the reference model, in random and in known sequences."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from hypothesis import settings
from hypothesis.stateful import run_state_machine_as_test

from tests.support.control.history_machine import TAGS, Edit, VersionHistoryMachine
from tests.support.control.history_model import (
    BROKEN,
    RETAINED_VERSIONS,
    UNRELEASABLE,
    Changes,
    Deploy,
    Rollback,
)
from tests.support.fleet.fakes import MISSING_IMAGE

LATEST = TAGS[0]


@pytest.mark.slow
def test_random_sequences_agree_with_the_model() -> None:
    options = settings(stateful_step_count=8)
    run_state_machine_as_test(VersionHistoryMachine, settings=options)


@contextmanager
def start_machine(seed: int = 1, replicas: int = 2, **options: bool) -> Iterator[VersionHistoryMachine]:
    """Yield a started machine. Each of its rules compares the control plane with the model."""
    machine = VersionHistoryMachine()
    try:
        machine.start(seed, replicas, **options)
        yield machine
    finally:
        machine.teardown()


@pytest.fixture
def machine() -> Iterator[VersionHistoryMachine]:
    with start_machine() as machine:
        yield machine


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "reboot", "stop"])
def test_failed_change_does_not_return_at_a_restart(machine: VersionHistoryMachine, how: str) -> None:
    machine.apply(Edit({"command": BROKEN}))
    machine.push(LATEST, is_broken=False, deploys=True)
    machine.reload({}, how)
    assert machine.histories[0].observe().drift == ["command"]


@pytest.mark.parametrize(("how", "is_kept"), [("stop", True), ("kill", False)])
def test_only_a_cold_start_keeps_a_broken_worker(
    machine: VersionHistoryMachine, how: str, is_kept: bool
) -> None:
    machine.reload({"process.worker": BROKEN}, how)
    machine.reload({}, "reboot")
    assert ("process.worker" in machine.histories[0].current) == is_kept


def test_rollback_to_a_broken_worker_fails(machine: VersionHistoryMachine) -> None:
    machine.reload({"process.worker": BROKEN}, "stop")
    machine.apply(Edit({"process.worker": "work"}))

    machine.roll_back(Rollback())
    assert machine.histories[0].current["process.worker"] == "work"


def test_change_does_not_build_on_a_rollback_that_is_about_to_fail(machine: VersionHistoryMachine) -> None:
    machine.reload({"process.worker": BROKEN}, "stop")
    machine.apply(Edit({"process.worker": "work"}))

    machine.race(Rollback(), 0.02, Edit({"command": BROKEN}))
    assert machine.histories[0].current["process.worker"] == "work"


@pytest.mark.parametrize("command", [BROKEN, "other"])
def test_start_does_not_build_on_a_rollback_that_is_about_to_fail(
    machine: VersionHistoryMachine, command: str
) -> None:
    machine.reload({"process.worker": BROKEN}, "stop")
    machine.apply(Edit({"process.worker": "work"}))

    machine.interrupt(Rollback(), 0.021, "kill", {"command": command})
    current = machine.histories[0].current
    assert (current["process.worker"], current.get("command") == command) == ("work", command != BROKEN)


@pytest.mark.parametrize("is_saved", [False, True])
def test_start_deploys_an_edit_that_failed_on_a_full_disk_only_if_it_was_never_saved(
    machine: VersionHistoryMachine, is_saved: bool
) -> None:
    if is_saved:
        machine.fill_disk(Edit({"env.A": "2"}), is_killed=False)

    machine.fill_disk(Edit({"env.A": "2"}), is_killed=True)
    assert machine.histories[0].current["env.A"] == ("1" if is_saved else "2")


def test_unrelated_change_keeps_the_image_that_a_rollback_chose(machine: VersionHistoryMachine) -> None:
    first_build = machine.host.tags[LATEST]
    machine.push(LATEST, is_broken=False, deploys=True)
    machine.roll_back(Rollback())
    machine.apply(Edit({"env.A": "2"}))
    assert machine.histories[0].current["image-id"] == first_build


def test_failed_force_leaves_a_change_aborted(machine: VersionHistoryMachine) -> None:
    machine.race(Edit({"command": BROKEN}), 0.002, Rollback())
    machine.apply(Edit(force=True))

    machine.apply(Edit())  # The model requires it to fail.
    assert any(history.aborted for history in machine.histories)


def test_deploy_fails_if_a_kill_ends_its_migration(machine: VersionHistoryMachine) -> None:
    machine.interrupt(Deploy({"env.B": "1"}, has_migration=True), 0.5, "kill", {"env.A": "2"})
    assert machine.histories[0].observe().drift == []


def test_rollback_skips_rejected_and_failed_versions(machine: VersionHistoryMachine) -> None:
    first = machine.histories[0].current
    machine.deploy(Deploy({"env.A": "2"}))
    machine.roll_back(Rollback())
    machine.deploy(Deploy({"command": BROKEN}))
    machine.deploy(Deploy({"env.B": "1"}))
    machine.roll_back(Rollback())
    assert machine.histories[0].current == first


def test_rollback_after_a_failed_change_undoes_nothing(machine: VersionHistoryMachine) -> None:
    machine.deploy(Deploy({"env.A": "2"}))
    machine.deploy(Deploy({"command": BROKEN}))
    machine.roll_back(Rollback())
    assert machine.histories[0].current["env.A"] == "2"


@pytest.mark.parametrize("has_migration", [False, True])
def test_apply_does_not_retry_a_failed_change_during_a_deploy(
    machine: VersionHistoryMachine, has_migration: bool
) -> None:
    machine.apply(Edit({"command": BROKEN}))
    machine.race(Deploy({"env.B": "1"}, has_migration), 0.1, Edit())
    assert machine.histories[0].observe().drift == ["command", "env.B"]


def test_unchanged_file_can_be_applied_during_its_rollback(machine: VersionHistoryMachine) -> None:
    machine.apply(Edit({"env.A": "2"}))
    machine.race(Rollback(), 0.02, Edit())
    assert machine.histories[0].observe().drift == ["env.A"]


@pytest.mark.slow
def test_retention_goes_by_the_last_time_that_a_version_served(machine: VersionHistoryMachine) -> None:
    for _ in range(RETAINED_VERSIONS - 1):
        machine.deploy(Deploy())
    machine.roll_back(Rollback(position=0))
    machine.deploy(Deploy())
    assert machine.numbers[:2] == [1, 3]


def test_workers_and_release_command_follow_the_version() -> None:
    with start_machine(replicas=1, has_workers=True, has_release=True) as machine:
        first = machine.histories[0].current
        machine.apply(Edit({"process.worker": None, "process.beat": "beat --fast"}))
        machine.deploy(Deploy({"env.B": UNRELEASABLE}))
        machine.reload({}, "reboot")
        machine.roll_back(Rollback(position=0))
        assert machine.histories[0].current == first
        assert [container.version.number for container in machine.host.releases] == [1, 2, 3]


def test_superseded_rollback_still_accepts_its_target(machine: VersionHistoryMachine) -> None:
    machine.deploy(Deploy({"env.A": "2"}))
    machine.roll_back(Rollback())
    machine.interrupt(Rollback(position=1), 0.002, "stop", {"env.B": "1"})
    target = machine.histories[0].observe().rollback_target
    assert target is not None
    assert target["env.A"] == "2"


def test_naming_the_running_tag_in_the_file_keeps_its_build(machine: VersionHistoryMachine) -> None:
    first_build = machine.host.tags[LATEST]
    machine.apply(Edit({"image": TAGS[1]}))
    machine.roll_back(Rollback())
    machine.push(LATEST, is_broken=True, deploys=False)
    machine.apply(Edit({"image": LATEST}))
    assert machine.histories[0].current["image-id"] == first_build


def test_file_that_matches_a_running_rollback_is_applied(machine: VersionHistoryMachine) -> None:
    machine.apply(Edit({"env.B": "2"}))
    machine.race(Rollback(), 0.02, Edit({"env.B": None}))
    assert machine.histories[0].observe().drift == []


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "stop"])
@pytest.mark.parametrize("changes", [{}, {"env.A": "3"}, {"image": MISSING_IMAGE}], ids=str)
def test_apply_follows_its_change_if_a_restart_ends_its_release_command(how: str, changes: Changes) -> None:
    with start_machine(replicas=1, has_release=True) as machine:
        machine.interrupt(Edit({"env.A": "2"}), 0.3, how, changes)
        assert (machine.histories[0].current["env.A"] == "2") == (not changes)


def test_file_can_be_reverted_during_its_automatic_rollback() -> None:
    with start_machine(replicas=1, stops_first=True) as machine:
        machine.race(Edit({"command": BROKEN}), 0.4, Edit({"command": "serve"}))
        assert machine.histories[0].observe().drift == []


def test_file_that_already_serves_is_applied_during_a_failing_deploy(machine: VersionHistoryMachine) -> None:
    machine.deploy(Deploy({"env.A": "2"}))
    machine.race(Deploy({"command": BROKEN}), 0.002, Edit({"env.A": "2"}))
    assert machine.histories[0].applied["env.A"] == "2"


def test_forced_apply_follows_a_deploy_that_matches_the_file(machine: VersionHistoryMachine) -> None:
    machine.race(Edit({"command": BROKEN}), 0.002, Rollback())
    machine.race(Deploy({"command": BROKEN}), 0.002, Edit(force=True))
    assert machine.histories[0].observe().drift == ["command"]


def test_restart_resumes_a_forced_apply_that_was_being_released() -> None:
    with start_machine(has_release=True) as machine:
        machine.deploy(Deploy({"command": "serve --fast"}))
        machine.interrupt(Edit(force=True), 0.086, "kill", {})
        assert machine.histories[0].observe().drift == []


def test_cold_start_runs_no_earlier_version_for_a_rollback(machine: VersionHistoryMachine) -> None:
    machine.apply(Edit({"env.A": "2"}))
    machine.interrupt(Rollback(), 0.021, "reboot", {"command": "other"})

    assert machine.world.controllers["shop"].service.desired.latest.is_cold_start
