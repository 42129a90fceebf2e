"""Mixtures of `deploy`, `apply`, `up`, `rollback` and restarts agree with a model and with their dry runs.

The commands run one after the other. `test_version_history_model` covers races and interruptions.
"""

import hashlib
import random
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from loadbalancer.artifacts.folders.data_comparison import FolderData
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.platform.deploy import deployer
from tests.support.control.rig import ControlPlaneRig, ServiceBackend

STEPS = 9
"""With the first version, this stays within the ten versions that are retained."""

COMMANDS = ["apply", "apply", "force", "up", "up", "deploy", "deploy", "rollback", "restart"]

CHANGES_OF_OWNER = ["up", "up", "apply", "rollback", "apply", "apply", "rollback", "apply", "up"]
"""An edit then meets a version of the other owner, which few random sequences achieve."""

CRASH = "crash"
VALUES: dict[str, list[Any]] = {
    "command": ["serve", "serve", "serve --fast", "serve --fast", CRASH],
    "start-timeout": [8, 30, 120],
    "env.A": ["1", "2", None],
    "env.B": ["1", None],
}

Settings = dict[str, Any]
"""The keys of `VALUES`, and `source`: the key that names the code, and the code's letter."""


@dataclass(frozen=True)
class Version:
    """A version in the model. `configured` has the variables that came from a file."""

    settings: Settings
    code: str
    configured: frozenset[str] = frozenset()


def diff(old: Settings, new: Settings) -> Settings:
    return {key: value for key, value in new.items() if old[key] != value}


def predict_version(base: Version, applied: Settings, file: Settings, command: str) -> Version:
    """Return the version that `apply`, `force` or `up` attempts, or `base` if nothing changes."""
    edits = diff(applied, file) if command == "apply" else dict(file)
    variables = [key for key in VALUES if key.startswith("env.")]
    for key in variables:
        if command == "up" and file[key] is None and applied[key] is None and key not in base.configured:
            del edits[key]
    edits = diff(base.settings, edits)
    code = base.code if command == "apply" and "source" not in edits else file["source"][1]
    if not edits and code == base.code:
        return base
    settings = base.settings | edits
    configured = {key for key in variables if settings[key] == file[key]} | base.configured
    return Version(settings, code, frozenset(key for key in configured if settings[key]))


class FakeFolders:
    """Stores version folders in memory. The directory `/srv/a` holds the code `a`."""

    root = Path("/folders")

    def __init__(self) -> None:
        self.contents: dict[str, str] = {}

    def upload(self, code: str) -> str:
        name = f"20260101-000000-{len(self.contents):08x}"
        self.contents[name] = code
        return name

    async def copy(self, folder: Path, *, is_idle: bool) -> str:
        return self.upload(folder.name)

    async def matches(self, name: str, folder: Path) -> bool:
        return self.contents[name] == folder.name

    def has(self, name: str) -> bool:
        return name in self.contents

    async def compare_data(self, running: str, new: str, rules: object) -> FolderData:
        return FolderData()


class Operator:
    """Sends random commands, and compares the service with the model after each.

    Args:
        kind: `folder` or `image`.
    """

    def __init__(self, world: ControlPlaneRig, kind: str, rng: random.Random) -> None:
        self.world = world
        self.kind = kind
        self.rng = rng
        self.folders = FakeFolders()
        self.file: Settings = {key: values[0] for key, values in VALUES.items()} | {"source": (kind, "a")}
        self.applied = self.file
        self.serving = Version(self.file, "a", frozenset(("env.A", "env.B")))
        self.retained: dict[int, Version] = {}

    async def run(self, commands: list[str]) -> None:
        backend = "process" if self.kind == "folder" else "swarm"
        await self.world.start("empty = true", backend=backend)
        await self._send("apply")
        await self._check()
        for command in commands:
            print(command, "on", self.serving)
            if command == "deploy":
                await self._deploy()
            elif command == "rollback":
                await self._roll_back()
            elif command != "restart":
                await self._configure(command)
            elif self.file == self.applied:  # Otherwise the start would retry the failed change.
                await self.world.restart("kill", backend=backend)
            await self._check()

    def _draw_edits(self) -> Settings:
        return {
            key: self.rng.choice(VALUES[key]) for key in self.rng.sample([*VALUES], self.rng.randrange(3))
        }

    async def _configure(self, command: str) -> None:
        code = self.rng.choice([self.applied["source"][1], self.rng.choice("abc")])
        source = ("code" if command == "up" else self.kind, code)
        self.file = self.applied | self._draw_edits() | {"source": source}
        print("with", self.file)
        expected = predict_version(self.serving, self.applied, self.file, command)
        service = self.world.controllers["shop"].service
        before = service.desired
        dry_run = await self._send(command, check=True)
        assert service.desired == before
        result = await self._send(command, uploads=bool(dry_run.get("uploads")))
        assert (result["plan"], result["failures"]) == (dry_run["plan"], [])

        changes = dry_run["plan"]["changes"]
        is_new = expected is not self.serving
        assert any(change["creates_version"] for change in changes) == is_new
        assert service.desired.last_version == before.last_version + is_new
        fields = {field for change in changes for field in change["fields"]}
        edits = diff(self.serving.settings, expected.settings).keys()
        assert fields & VALUES.keys() == edits - {"source"}
        assert bool(fields - VALUES.keys()) == ("source" in edits or expected.code != self.serving.code)
        if expected.settings["command"] != CRASH:
            self.serving = expected
            self.applied = self.file

    async def _send(self, command: str, *, check: bool = False, uploads: bool = False) -> Any:
        code = self.file["source"][1]
        table = {key: self.file[key] for key in ("command", "start-timeout")} | {"replicas": 1}
        table["env"] = [f"{name}={self.file[f'env.{name}']}" for name in "AB" if self.file[f"env.{name}"]]
        if command != "up":
            table[self.kind] = f"/srv/{code}" if self.kind == "folder" else f"shop:{code}"
            query = f"?check={check}&force={command == 'force'}"
            return await self.world.call("PUT", query, {"service": {"shop": table}})
        sent = {"digest": code}
        if uploads:
            sent[self.kind] = self.folders.upload(code) if self.kind == "folder" else f"upload:{code}"
        service = {"options": table, "source": "folder" if self.kind == "folder" else "build", "code": sent}
        path = f"/lb/projects/shop?check={check}"
        status, result = await self.world.admin_request("PUT", path, {"services": {"shop": service}})
        assert status == 200, result
        return result

    async def _deploy(self) -> None:
        edits = self._draw_edits()
        body = {key.replace("-", "_"): value for key, value in edits.items() if "." not in key}
        body["env"] = {key.removeprefix("env."): value for key, value in edits.items() if "." in key}
        expected = replace(self.serving, configured=self.serving.configured - edits.keys())
        if self.rng.random() < 0.6:
            code = self.rng.choice("abc")
            expected = replace(expected, code=code)
            if self.kind == "image":
                body["image"] = f"shop:{code}"
                body["image_id"] = f"sha256:{hashlib.sha256(code.encode()).hexdigest()}"
                edits["source"] = ("image", code)
            else:
                body["folder"] = self.folders.upload(code)
                if self.serving.settings["source"][0] == "code":  # A configured path stays.
                    edits["source"] = ("upload", code)
        print("with", body)
        await self.world.call("POST", "/shop/deploy", body | {"bake": 2})
        if edits.get("command") != CRASH:
            self.serving = replace(expected, settings=expected.settings | edits)

    async def _roll_back(self) -> None:
        if numbers := [number for number, version in self.retained.items() if version is not self.serving]:
            number = self.rng.choice(numbers)
            await self.world.call("DELETE", f"/shop/deploy?version={number}")
            restored = self.retained[number]
            kept = {"start-timeout": self.serving.settings["start-timeout"]}
            self.serving = replace(restored, settings=restored.settings | kept)

    async def _check(self) -> None:
        await self.world.settle()
        (container,) = self.world.engines["shop"].running.values()
        (replica,) = self.world.controllers["shop"].pool.replica_set.all_members()
        spec = container.version.spec
        seen: Settings = {f"env.{name}": dict(spec.env).get(name) for name in "AB"}
        seen |= {"command": spec.command, "start-timeout": replica.version.spec.start_timeout}
        assert seen == {key: self.serving.settings[key] for key in VALUES}
        assert self._read_code(container.version) == self.serving.code
        self.retained[replica.version.number] = self.serving

    def _read_code(self, version: ServiceVersion) -> str:
        spec = version.spec
        return self.folders.contents[spec.files] if self.kind == "folder" else spec.image.partition(":")[2]


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [*range(2), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 100))]
)
@pytest.mark.parametrize("kind", ["folder", "image"])
@pytest.mark.virtual_time
async def test_commands_agree_with_the_model_and_their_dry_runs(
    world: ControlPlaneRig, kind: str, seed: int
) -> None:
    rng = random.Random(seed)
    operator = Operator(world, kind, rng)
    loader = mock.Mock(platform=mock.AsyncMock(return_value="linux/amd64"))
    with (
        mock.patch.object(ServiceBackend, "folders", return_value=operator.folders),
        mock.patch.object(ServiceBackend, "image_loader", return_value=loader),
        mock.patch.object(deployer, "DEFAULT_BAKE_SECONDS", 2),
    ):
        await operator.run(rng.choices(COMMANDS, k=STEPS) if seed % 3 else CHANGES_OF_OWNER)
