"""A new folder gets the installed packages of the running one only if its build would install the same."""

import asyncio
import shutil
import subprocess
import venv
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

import pytest

from loadbalancer.artifacts.folders.dependencies import Build
from loadbalancer.artifacts.folders.manager import FolderManager
from loadbalancer.cli.project.python_rules import list_python_steps
from tests.support.folders import write_files

COMMAND = "test -e .venv/.reused || pip install -r requirements.txt; test -e node_modules/.reused || npm ci"

PROJECT = {"requirements.txt": "-r deps/base.txt", "deps/base.txt": "django", "package.json": "{}"}

ORIGIN = ".venv/lib/python3/site-packages/shop.dist-info/direct_url.json"


class Service:
    """Builds the versions of a project in turn, and stands in for the package managers."""

    def __init__(self, root: Path) -> None:
        self._project = write_files(root / "project", PROJECT)
        self._folders = FolderManager(root / "folders", in_use=tuple)
        self._previous = ""
        self.reused: list[str] = []
        self.hints: list[str] = []

    async def build(self, edits: Mapping[str, str], command: str = COMMAND, **env: str) -> Path:
        name = await self._folders.copy(write_files(self._project, dict(edits)))
        folder = self._folders.root / name
        reuse = await self._folders.reuse_dependencies(Build(name, command, env, self._previous))

        self.reused = sorted(marker.parent.name for marker in folder.glob("*/.reused"))
        if ".venv" not in self.reused:
            venv.create(folder / ".venv", symlinks=True)
            script = f"#!{folder}/.venv/bin/python\nimport library; print(library.__file__)"
            write_files(folder, {".venv/bin/serve": script})
            (folder / ".venv/bin/serve").chmod(0o755)
            write_files(next(folder.glob(".venv/lib/*/site-packages")), {"library/__init__.py": ""})
        if "node_modules" not in self.reused:
            write_files(folder, {"node_modules/a/index.js": "a", "node_modules/.cache/page": ""})

        self.hints = await self._folders.record_dependencies(reuse)
        self._folders.retain({self._previous, name})
        await self._folders.close()
        self._previous = name
        return folder


async def test_versions_stay_independent(tmp_path: Path) -> None:
    service = Service(tmp_path)
    old = await service.build({})
    new = await service.build({"app.py": "edit"})
    assert service.reused == [".venv", "node_modules"]
    assert not (new / "node_modules/.cache").exists()

    (new / "node_modules/a/index.js").write_text("patched")
    assert (old / "node_modules/a/index.js").read_text() == "a"

    libraries = [next(folder.glob(".venv/lib/*/site-packages/library/__init__.py")) for folder in (old, new)]
    assert libraries[0].samefile(libraries[1])
    for folder, library in zip((old, new), libraries, strict=True):
        output = await asyncio.to_thread(subprocess.check_output, [folder / ".venv/bin/serve"])
        assert output.decode() == f"{library}\n"
        shutil.rmtree(folder)


@pytest.mark.parametrize(
    ("build", "reused"),
    [
        (lambda service: service.build({"deps/base.txt": "flask"}), ["node_modules"]),
        (lambda service: service.build({"package-lock.json": "{}"}), [".venv"]),
        (lambda service: service.build({"app.py": ""}, PIP_INDEX_URL="other"), []),
        (lambda service: service.build({"app.py": ""}, f"{COMMAND} --omit=dev"), []),
        (lambda service: service.build({}), []),
    ],
    ids=["included file", "lock file", "variable", "command", "same files"],
)
async def test_changed_input_installs_again(
    build: Callable[[Service], Awaitable[Path]], reused: list[str], tmp_path: Path
) -> None:
    service = Service(tmp_path)
    await service.build({})
    await build(service)
    assert service.reused == reused


@pytest.mark.parametrize(
    ("install", "is_reused"),
    [
        ('pip install -r "deps/base.txt"', True),
        ("sh -c 'pip install -Ur deps/base.txt' && python -c 'import a' && rm -r build", True),
        ("uv pip sync 'deps/base.txt'", True),
        ("pip install -r deps/$STAGE.txt", False),
        ("pip install -r requirements.txt \\\n -c https://example.com/pins.txt", False),
        ("pip install -r remote.txt", False),
    ],
)
async def test_packages_are_reused_only_if_all_requirements_are_known(
    install: str, is_reused: bool, tmp_path: Path
) -> None:
    service = Service(tmp_path)
    command = f"test -e .venv/.reused || {install}"
    await service.build({"remote.txt": "-r https://example.com/base.txt"}, command)

    await service.build({"app.py": "edit"}, command)
    assert service.reused == ([".venv"] if is_reused else [])

    await service.build({"deps/base.txt": "flask"}, command)
    assert service.reused == []


@pytest.mark.parametrize("file", ["requirements.txt", "uv.lock", "poetry.lock", "Pipfile"])
async def test_command_of_init_reuses_packages(file: str, tmp_path: Path) -> None:
    (command,) = list_python_steps(write_files(tmp_path / "other", {file: ""}), "gunicorn")
    service = Service(tmp_path)
    await service.build({"deps/base.txt": "django  # pip install -r dev.txt"}, command)

    await service.build({"app.py": "edit"}, command)
    assert service.reused == [".venv"]


async def test_packages_that_depend_on_the_code_are_installed_again(tmp_path: Path) -> None:
    service = Service(tmp_path)
    old = await service.build({"package.json": '{"scripts": {"postinstall": "generate"}}'})
    write_files(old, {ORIGIN: '{"url": "file:///shop"}'})

    await service.build({"app.py": "edit"})
    assert service.reused == []


async def test_environment_without_its_python_is_installed_again(tmp_path: Path) -> None:
    service = Service(tmp_path)
    (await service.build({}) / ".venv/bin/python").unlink()

    await service.build({"app.py": "edit"})
    assert service.reused == ["node_modules"]


async def test_command_that_does_not_ask_gets_nothing_but_one_hint(tmp_path: Path) -> None:
    service = Service(tmp_path)
    for edit, hints in (("first", [".venv"]), ("second", [])):
        await service.build({"app.py": edit}, "python3 -m venv .venv && pip install django")
        assert (service.reused, service.hints) == ([], hints)
