"""Changes a project on the simulated control plane, and compares the result with `change_model`.

The machine acts as operators do, through the admin API, signals and the configuration file. It prints each
step, so the output of a failed test tells the sequence.
"""

import random
import signal
import tomllib
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

from loadbalancer.api.advice import explain_skip_at_start
from loadbalancer.api.consent import FULL_CONSENT
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BadRequestError
from tests.support.control import change_model as model
from tests.support.control.change_keys import EDITABLE_KEYS, SOURCE_KEYS, WORKER, TableWriter
from tests.support.control.change_model import WORKER_COUNT, File, Result, Table
from tests.support.control.change_observer import Observer
from tests.support.control.change_stages import Stage, Stages, simulate_stages
from tests.support.control.rig import ControlPlaneRig
from tests.support.fleet.fakes import advance_time, wait_until

RUNTIMES = {
    "image": "swarm",
    "container_template": "docker",
    "folder": "process",
    "code": "process",
    "upstream": "swarm",
}
"""The backend for each key that can name a service's code."""

RESTARTS = ("kill", "stop", "takeover")

DATABASE = {"volume": ["data:/var/lib/data"]}

_NEEDED_KEYS: dict[Stage, Table] = {
    Stage.BUILD: {"build_command": "0.5"},
    Stage.RELEASE: {"release_command": "0.5"},
    Stage.WORKER: {"process": WORKER, WORKER_COUNT: 2},
    Stage.PAGE_CHECK: {"check_paths": ["/up"]},
    Stage.BAKE: {"heartbeat_interval": 0.5},
}
"""The keys without which a change has no such stage."""

_KEYS_WITHOUT_PAGES = ("web", "heartbeat_grpc")
"""A version with one of these has no page that could fail, or with which a later one could be compared."""


def list_stages(source: str) -> list[Stage]:
    """Return the stages of a change to a service whose code the key `source` names."""
    if source == "upstream":
        return [Stage.START]
    first = Stage.BUILD if RUNTIMES[source] == "process" else Stage.PULL
    return [first, Stage.RELEASE, Stage.START, Stage.PAGE_CHECK, Stage.WORKER, Stage.BAKE]


def make_table(name: str, source: str) -> Table:
    table: dict[str, Any] = {source: 1, "host": [name]}
    if source != "upstream":
        table["replicas"] = 1
    if source not in ("upstream", "container_template"):
        table["command"] = "serve"
    return table | (DATABASE if name == "db" and RUNTIMES[source] != "process" else {})


class ChangeMachine:
    """Each command ends by comparing the services with the model."""

    def __init__(self, world: ControlPlaneRig, stages: Stages, writer: TableWriter, file: File) -> None:
        self.world = world
        self.stages = stages
        self.writer = writer
        self.rng = random.Random(world.rng.random())
        self.file = file
        """The tables that the operator has sent last."""
        self.project = model.start(file)
        self.observer = Observer(world, writer)
        stages.on_work = self.observer.record_work
        stages.on_start = self.observer.record_start
        self._builds = count(2)
        self._fault: tuple[str, Stage | None] = "", None
        """The service and the stage at which the last change has failed."""

    async def start(self) -> None:
        if self.writer.is_project:
            await self.world.start("empty = true", backend=self.writer.backend)
            await self._send("up")
        else:
            await self.world.start(self.writer.format_file(self.file), backend=self.writer.backend)
        await self._expect(self.project)

    # Edits

    def edit(self, name: str, keys: Iterable[str]) -> None:
        """Give keys of a service other values, as far as they can be combined."""
        if name == "db":
            keys = [key for key in keys if key not in ("volume", "shared_volume")]
        if "db" not in self.file:
            keys = [key for key in keys if key != "depends_on"]
        table = self.writer.edit(name, self.file[name], keys, self.rng)

        # Any other volume would make the service stay like a database.
        if len(self.file) > 1 and name != "db" and "volume" in table:
            table = {**table, "shared_volume": ["shared"]}
        self.set_table(name, table)

    def edit_random_keys(self, name: str, limit: int) -> None:
        keys = self.rng.sample(EDITABLE_KEYS, self.rng.randint(0, limit))
        self.edit(name, [key for key in keys if key not in _KEYS_WITHOUT_PAGES])

    def build(self, name: str, stage: Stage | None = None) -> None:
        """Give a service new code, and the keys that its change needs in order to have a stage."""
        table = dict(self.file[name])
        (source,) = table.keys() & set(SOURCE_KEYS)
        table[source] = next(self._builds)

        if stage is not None:
            table |= _NEEDED_KEYS.get(stage, {})
            for key in _KEYS_WITHOUT_PAGES:
                table.pop(key, None)
            if source not in ("upstream", "container_template"):
                table.setdefault("command", "serve")
        self.set_table(name, table)

    def move_host(self, host: str, receiver: str) -> None:
        for name, table in self.file.items():
            hosts = [other for other in table["host"] if other != host] + [host] * (name == receiver)
            self.set_table(name, {**table, "host": hosts})

    def set_table(self, name: str, table: Table) -> None:
        self.file = {**self.file, name: table}

    def revert_file(self) -> None:
        """Take the edits of a failed change out of the file."""
        self.file = {name: service.applied for name, service in self.project.services.items()}

    # Commands

    async def change(
        self,
        command: str = "",
        name: str = "",
        stage: Stage | None = None,
        *,
        fails: bool = False,
        by: str = "",
    ) -> None:
        """Send the file.

        Args:
            command: `up`, `apply`, `force`, `sighup` or one of `RESTARTS`. By default, `up` or `apply`.
            name: The service to which `stage` applies.
            fails: Whether the service fails at that stage.
            by: One of `RESTARTS`, which comes when the service has reached that stage.
        """
        command = command or ("up" if self.writer.is_project else "apply")
        if command != "up" and not self._can_merge():
            command = "force"
        if command in ("sighup", *RESTARTS) and await self._has_costs():
            command = "apply"
        force = command in ("up", "force")
        self._print_change(command, name, stage, fails, by)

        before = self.project
        succeeded = model.succeed(before, self.file, force=force)
        history = await self._read_histories()
        created = self._count_containers()
        self.observer.permit(before.tables, succeeded.tables)
        self.observer.limit_counts(
            {one: model.find_lowered_counts(before.tables[one], succeeded.tables[one]) for one in self.file}
        )
        self.stages.follow(name or next(iter(self.file)), stage if fails else None)

        stopped = list(self.file) if command == "stop" else []
        self.observer.served_edits.clear()
        self.observer.stopped_versions = {
            one: self.world.controllers[one].service.desired.last_version for one in stopped
        }

        if by:
            await self._interrupt(command, stage, by)
        else:
            await self._send(command)

        # An unforced change does not bring back a worker that a rollback has removed.
        if fails and stage is Stage.WORKER and name in stopped and "process" in succeeded.tables[name]:
            await self._repair_worker_after_change(name)
        await self._settle()
        self.observer.stopped_versions = {}
        self.observer.interrupted_versions = {}
        self.observer.limit_counts({})

        if not self.stages.has_struck:
            await self._expect(succeeded)
            self._check_cost(before, succeeded, created, is_restarted=bool(by) or command in RESTARTS)
            return

        if stage is Stage.PAGE_CHECK:
            assert Stage.WORKER not in self.stages.reached, "a worker has run although its version has failed"

        self._fault = name, stage

        staying = self._list_possible_writers() - {name}
        await self._expect(model.fail(before, self.file, force=force, staying=staying))
        for other, versions in (await self._read_histories()).items():
            assert other in staying or versions == history[other], f"the history of {other} has changed"

    async def _has_costs(self) -> bool:
        """Return whether only a request can apply the file."""
        planned = await self.world.apply(self.writer.format_file(self.file), "?check=true")
        return bool(planned["plan"]["costs"])

    def _list_possible_writers(self) -> set[str]:
        """Return the services whose new code may have written data that the old version cannot use."""
        databases = {"db"} if "volume" in self.file.get("db", {}) else set()
        return self.stages.started & (databases | self.observer.served_edits)

    async def _repair_worker_after_change(self, name: str) -> None:
        """The edit of a stopped service must succeed while its worker still fails."""
        deployer = self.world.controllers[name].service.deployer
        await wait_until(lambda: self.stages.has_struck and not deployer.is_running, within=300)
        self.stages.follow(name)

    def _can_merge(self) -> bool:
        """Return whether the observer can load the result of an unforced change. After a rollback, that may
        be a table that no file could hold, such as one with `spa` but without `static`.
        """
        try:
            for name, table in model.succeed(self.project, self.file, force=False).tables.items():
                self.writer.load(name, table)
        except BadRequestError:
            return False
        return True

    async def roll_back(self, name: str, scope: str = "project", *, restore_access: bool = False) -> None:
        """Send `rollback`, which fails only after a change without a new version, or for a single writer."""
        print(f"rollback of {name}: {scope=}, {restore_access=}")
        before = self.project
        names = [name] if scope == "service" else list(self.file)
        is_refused = model.refuses_rollback(before, names)
        expected = before if is_refused else model.roll_back(before, names, restore_access=restore_access)
        self.observer.permit(before.tables, expected.tables)

        body = {"scope": scope, "restore_access": restore_access}
        path = f"/lb/services/{name}/rollback?consent={FULL_CONSENT}"
        status, result = await self.world.admin_request("POST", path, body)
        if before.last_result is Result.FAILED:
            assert status == 200, result
            assert (result["has_failed"], result["services"]) == (True, [])
        elif is_refused:
            assert (status, self.world.last_error_code) == (409, ErrorCode.SINGLE_WRITER), result
        elif expected is before:
            assert (status, self.world.last_error_code) == (400, ErrorCode.NO_PREVIOUS_VERSION), result
        else:
            assert status == 200, result
            returning = {service["service"] for service in result["services"]}
            assert returning == before.replaced.keys() - expected.replaced.keys()
        await self._expect(expected)

    async def restart(self, how: str) -> None:
        """Come to the next load balancer, which nobody must be able to tell."""
        # If the start tries a failed change again, the fault has to strike again.
        if how == "stop" and await self._is_retry_announced():
            await self.change(how, *self._fault, fails=True)
            return

        print(how)
        await self._restart(how)
        await self._expect(self.project)

    async def _is_retry_announced(self) -> bool:
        if self.writer.is_project or self.project.last_result is not Result.FAILED:
            return False

        changes = [await self.world.call("GET", f"/{name}/change") for name in self.file]
        is_retried = all(change.get("next_start") != explain_skip_at_start() for change in changes)

        # With several services or external servers, the stage alone does not show what has served.
        name, stage = self._fault
        if stage is Stage.BAKE:
            assert not is_retried, "a start would bring back a version that its canary has rejected"
        elif stage is not Stage.WORKER and list(self.file) == [name] and "upstream" not in self.file[name]:
            assert is_retried, "a start would leave a change that has never served"
        return is_retried

    def send_without_waiting(self, command: str) -> None:
        request = self._prepare_request(command)
        assert request is not None
        self.world.send("PUT", *request, [])

    async def _restart(self, how: str) -> None:
        await self.world.restart(how, backend=self.writer.backend)

    async def _send(self, command: str) -> None:
        if request := self._prepare_request(command):
            status, result = await self.world.admin_request("PUT", *request)
            assert status == 200, result
        elif command == "sighup":
            self.world.lb.signal(signal.SIGHUP)
        else:
            await self._restart(command)

    def _prepare_request(self, command: str) -> tuple[str, Any] | None:
        """Write the file, and return the path and the body of the command's request, if it has one."""
        if command == "up":
            return f"/lb/projects/shop?consent={FULL_CONSENT}", self.writer.make_request(self.file)

        text = self.writer.format_file(self.file)
        self.world.file.write_text(text)
        if command in ("apply", "force"):
            return f"/lb/services?force={command == 'force'}&consent={FULL_CONSENT}", tomllib.loads(text)
        return None

    async def _interrupt(self, command: str, stage: Stage | None, how: str) -> None:
        self.send_without_waiting(command)
        for _ in range(2000):
            await advance_time(0.02)
            if stage in self.stages.reached or (stage is None and self._has_begun_to_finish()):
                if how == "stop" and not self.writer.is_project:
                    self._expect_cold_starts()
                await self._restart(how)
                return
        raise AssertionError(f"the change never reaches the stage {stage}")

    def _expect_cold_starts(self) -> None:
        """A service that is stopped during its pre-deploy commands repeats the change as a cold start."""
        self.observer.interrupted_versions = {
            name: controller.service.desired.last_version
            for name, controller in self.world.controllers.items()
            if controller.service.deployer.is_preparing
        }

    def _has_begun_to_finish(self) -> bool:
        """Return whether the change is final in one of its services."""
        return Stage.START in self.stages.reached and any(
            controller.change is not None and controller.change.stage == "done" and controller.change.fields
            for controller in self.world.controllers.values()
        )

    # Checks

    async def _settle(self) -> None:
        """Let time pass until no change runs and no replica lingers."""
        for _ in range(300):
            await advance_time(1)
            if all(map(self._is_settled, self.file)):
                return
        changes = {name: await self.world.call("GET", f"/{name}/change") for name in self.file}
        raise AssertionError(f"the services never settle: {changes}")

    def _is_settled(self, name: str) -> bool:
        controller = self.world.controllers[name]
        pool = controller.pool
        if controller.service.deployer.is_running or controller.status.stage == "running":
            return False
        if any(member.serving_instance is None for member in pool.replica_set.all_members()):
            return False
        return len(self.world.engines[name].running) <= len(pool.replica_set.all_members())

    async def _expect(self, project: model.Project) -> None:
        await self._settle()
        self.observer.check(project.tables)
        self.observer.permit(project.tables)
        self.project = project

        # It reads every stored key, and most commands need it.
        status, report = await self.world.admin_request("GET", "/lb/status")
        assert status == 200, report

    def _check_cost(
        self, before: model.Project, after: model.Project, created: dict[str, int], *, is_restarted: bool
    ) -> None:
        """A version that changes only request settings starts no replica and runs no command."""
        for name, serial in self._count_containers().items():
            edits = model.list_edits(before.tables[name], after.tables[name])
            if not is_restarted and all(map(model.is_request_setting, edits)):
                assert serial == created[name], f"{name} has started a container for {edits}"

    def _count_containers(self) -> dict[str, int]:
        return {name: self.world.engines[name].serial for name in self.file}

    async def _read_histories(self) -> dict[str, Any]:
        histories = {}
        for name in self.file:
            versions = (await self.world.call("GET", f"/{name}/versions"))["versions"]
            histories[name] = [(one["version"], one["current"], one["rejected"]) for one in versions]
        return histories

    def _print_change(self, command: str, *details: object) -> None:
        print(command, *filter(None, details))
        for name, table in self.file.items():
            edits = model.list_edits(self.project.tables[name], table)
            print(f"    {name}:", {key: table.get(key) for key in sorted(edits)})


@asynccontextmanager
async def run_machine(
    world: ControlPlaneRig, source: str, names: Iterable[str], *, is_project: bool
) -> AsyncIterator[ChangeMachine]:
    """Yield a machine whose services have started. The key `source` names their code."""
    writer = TableWriter(world.file.parent, RUNTIMES[source], is_project)
    with simulate_stages(world) as stages:
        machine = ChangeMachine(world, stages, writer, {name: make_table(name, source) for name in names})
        await machine.start()
        yield machine
