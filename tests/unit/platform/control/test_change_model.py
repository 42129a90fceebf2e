"""A change happens whole or not at all, and `rollback` undoes it, whichever keys it edits.

Each test is seeded. The first seed runs by default, and the others are marked as `long`.
"""

import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from loadbalancer.config.options.service_options import ServiceOptions
from tests.support.control.change_keys import EDITABLE_KEYS, TableWriter
from tests.support.control.change_machine import (
    RESTARTS,
    RUNTIMES,
    ChangeMachine,
    list_stages,
    make_table,
    run_machine,
)
from tests.support.control.change_model import WORKER_COUNT, Result, list_edits
from tests.support.control.change_stages import Stage
from tests.support.control.rig import ControlPlaneRig, run_scenario
from tests.support.fuzzing import FUZZ_FACTOR

OWNERS = [
    ("image", "up"),
    ("image", "apply"),
    ("container_template", "up"),
    ("code", "up"),
    ("folder", "apply"),
    ("upstream", "up"),
    ("upstream", "apply"),
]
"""Each key that can name a service's code, with each command that accepts it."""

PROJECT = ("db", "api", "web")


def seeds(count: int) -> pytest.MarkDecorator:
    further = [pytest.param(seed, marks=pytest.mark.long) for seed in range(1, count * FUZZ_FACTOR)]
    return pytest.mark.parametrize("seed", [0, *further])


def run(
    body: Callable[[ChangeMachine], Awaitable[None]], source: str, command: str, names: Any, seed: object
) -> None:
    async def run_body(world: ControlPlaneRig) -> None:
        async with run_machine(world, source, names, is_project=command == "up") as machine:
            await body(machine)

    run_scenario(run_body, random.Random(f"{source} {command} {seed}").getrandbits(32))


def deal_keys(rng: random.Random, hands: int) -> list[list[str]]:
    """Divide all keys at random."""
    keys = rng.sample(EDITABLE_KEYS, len(EDITABLE_KEYS))
    return [keys[index::hands] for index in range(hands)]


def test_every_declared_key_is_edited(tmp_path: Path) -> None:
    edited = set(RUNTIMES)
    for source, command in OWNERS:
        (folder := tmp_path / f"{source}-{command}").mkdir()
        writer = TableWriter(folder, RUNTIMES[source], is_project=command == "up")
        table = make_table("web", source)
        for key in set(EDITABLE_KEYS) - edited:
            edited |= list_edits(table, writer.edit("web", table, [key], random.Random(0)))

    # No file has this key. A Compose project sends it to the server in front of it.
    assert set(ServiceOptions.model_fields) - edited == {"protected_upstream_paths"}


@pytest.mark.slow
@seeds(3)
@pytest.mark.parametrize(("source", "command"), OWNERS)
def test_failed_change_leaves_every_key(source: str, command: str, seed: int) -> None:
    async def body(machine: ChangeMachine) -> None:
        # Half of the seeds also remove keys, which needs some that are set.
        machine.edit_random_keys("web", 40 * (seed % 2))
        await machine.change()

        stages = list_stages(source)
        for stage, keys in zip(stages, deal_keys(machine.rng, len(stages)), strict=True):
            machine.revert_file()
            machine.edit("web", keys)
            machine.build("web", stage)
            await machine.change(command, "web", stage, fails=True)
            assert machine.project.last_result is Result.FAILED

        await machine.roll_back("web")
        await machine.restart(machine.rng.choice(RESTARTS))

    run(body, source, command, ["web"], seed)


@pytest.mark.slow
@seeds(3)
@pytest.mark.parametrize(("source", "command"), OWNERS)
def test_rollback_restores_every_key_of_the_version(source: str, command: str, seed: int) -> None:
    async def body(machine: ChangeMachine) -> None:
        machine.edit_random_keys("web", 40 * (seed % 2))
        await machine.change()

        for index, keys in enumerate(deal_keys(machine.rng, 3)):
            machine.edit("web", keys)
            if index != 1:
                machine.build("web")
            await machine.change("up" if command == "up" else "force")
            await machine.roll_back("web", restore_access=machine.rng.random() < 0.3)

        await machine.restart(machine.rng.choice(RESTARTS))

    run(body, source, command, ["web"], seed)


@pytest.mark.slow
@seeds(3)
@pytest.mark.parametrize("how", RESTARTS)
def test_interrupted_change_ends_whole(how: str, seed: int) -> None:
    source, command = [("image", "up"), ("image", "apply"), ("code", "up")][(RESTARTS.index(how) + seed) % 3]

    async def body(machine: ChangeMachine) -> None:
        for index, stage in enumerate([*list_stages(source), None]):
            machine.revert_file()
            machine.move_host("www", machine.rng.choice(["api", "web"]))
            for name in ("api", "web"):
                machine.edit_random_keys(name, 6)
                machine.build(name, stage or Stage.START)
            fails = stage is not None and (index + seed) % 2 == 1
            await machine.change(command, "web", stage, fails=fails, by=how)

    run(body, source, command, ["api", "web"], (how, seed))


@pytest.mark.slow
@seeds(3)
@pytest.mark.parametrize("how", ["", *RESTARTS])
def test_lower_count_applies_to_the_new_version(how: str, seed: int) -> None:
    command = ["up", "apply"][(len(how) + seed) % 2]

    async def body(machine: ChangeMachine) -> None:
        machine.build("web", Stage.WORKER)
        machine.set_table("web", {**machine.file["web"], "replicas": 3, WORKER_COUNT: 3})
        await machine.change()

        stages = [Stage.START, Stage.PAGE_CHECK, Stage.WORKER, Stage.BAKE]
        for index, stage in enumerate([*stages, machine.rng.choice(stages)]):
            machine.revert_file()
            machine.edit_random_keys("web", 4 * seed)
            machine.build("web", stage)
            lowered = {"replicas": 1, WORKER_COUNT: 1, "update_order": "stop-first"}
            machine.set_table("web", {**machine.file["web"], **lowered})
            await machine.change(command, "web", stage, fails=index < len(stages), by=how)

    run(body, "image", command, ["web"], (how, seed))


@pytest.mark.slow
@seeds(3)
def test_stopped_version_does_no_work_until_the_edit_fails(seed: int) -> None:
    names = [["web"], ["api", "web"]][seed % 2]

    async def body(machine: ChangeMachine) -> None:
        stages = list_stages("image")
        for stage in machine.rng.sample(stages, len(stages)):
            machine.revert_file()
            for name in names:
                machine.edit_random_keys(name, 4)
                machine.build(name, stage)
            await machine.change("stop", "web", stage, fails=True)

    run(body, "image", "apply", names, seed)


@pytest.mark.slow
@seeds(4)
@pytest.mark.parametrize("failing", PROJECT)
def test_project_changes_as_one(failing: str, seed: int) -> None:
    command = ["up", "apply"][seed % 2]

    async def body(machine: ChangeMachine) -> None:
        machine.move_host("www", "api")
        machine.edit("api", ["depends_on"])
        await machine.change()

        scopes = ["service", "change", "project"]
        for scope, stage in zip(scopes, machine.rng.sample(list_stages("image"), 3), strict=True):
            machine.move_host("www", "web")
            for name in PROJECT:
                machine.edit_random_keys(name, 4)
                machine.build(name, stage)
            await machine.change(command, failing, stage, fails=True)
            await machine.roll_back(failing, scope)
            machine.revert_file()

        for scope in scopes:
            if scope != "service":
                machine.move_host("www", "web" if "www" in machine.project.tables["api"]["host"] else "api")
            for name in PROJECT:
                machine.edit_random_keys(name, 4)
                machine.build(name)
            await machine.change("up" if command == "up" else "force")
            await machine.roll_back(failing, scope)

    run(body, "image", command, PROJECT, (failing, seed))


@pytest.mark.slow
@seeds(10)
@pytest.mark.parametrize("command", ["up", "apply"])
def test_random_commands_agree_with_the_model(command: str, seed: int) -> None:
    commands = ["up"] if command == "up" else ["apply", "apply", "force", "sighup", *RESTARTS]

    async def change(machine: ChangeMachine) -> None:
        rng = machine.rng
        if rng.random() < 0.5:
            machine.revert_file()
        if rng.random() < 0.3:
            machine.move_host("www", rng.choice(PROJECT[1:]))
        for name in rng.sample(PROJECT, rng.randint(1, 3)):
            machine.edit_random_keys(name, 3)
            if rng.random() < 0.4:
                machine.build(name)

        if rng.random() < 0.3:
            name, stage = rng.choice(PROJECT), rng.choice(list_stages("image"))
            machine.build(name, stage)
            await machine.change(rng.choice(commands), name, stage, fails=True)
        else:
            await machine.change(rng.choice(commands))

    async def body(machine: ChangeMachine) -> None:
        for _ in range(8):
            await change(machine)
            if machine.rng.random() < 0.2:
                await machine.restart(machine.rng.choice(RESTARTS))
            if command == "up" and machine.rng.random() < 0.5:
                await machine.roll_back(
                    machine.rng.choice(PROJECT), restore_access=machine.rng.random() < 0.3
                )
            elif machine.project.replaced and machine.rng.random() < 0.6:
                await machine.roll_back(machine.rng.choice(sorted(machine.project.replaced)), "change")

    run(body, "image", command, PROJECT, seed)
