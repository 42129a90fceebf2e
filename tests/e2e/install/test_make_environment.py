"""How `make` creates `.venv` on a machine whose Python is too old or lacks `venv`. Nothing is downloaded."""

import os
import shlex
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.releases import ROOT

PYTHON = shlex.quote(os.path.realpath(sys.executable))

# The real `ensurepip` takes seconds, so the environment has a fake pip, which installs a fake uv.
CREATE_ENVIRONMENT = f"""
{PYTHON} -m venv --without-pip "$folder"
echo 'import os, sys; "install" in sys.argv and os.close(os.open(sys.prefix + "/bin/uv", os.O_CREAT))' \\
    > "$(echo "$folder"/lib/python*/site-packages)/pip.py"
"""

WORKING_PYTHON = f"""
[ "$1 $2" = "-m venv" ] || exec {PYTHON} "$@"
folder=$3
{CREATE_ENVIRONMENT}
"""

PYTHON_WITHOUT_VENV = f"""
case "$1 $2" in
"-m venv") {PYTHON} -m venv --without-pip "$3"; exit 1 ;;
"-m pip") exit 1 ;;
esac
exec {PYTHON} "$@"
"""
"""Like Debian's Python without python3-venv, which fails only after it has created `.venv/bin/python`."""

OLD_PYTHON = "exit 1"
"""Fails the check of its version, and has neither `venv` nor pip."""

WORKING_UV = f"""
echo "$@" > "$HOME/uv-arguments"
for folder; do :; done
{CREATE_ENVIRONMENT}
"""

OLD_PYTHON_WITH_PIP = """
[ "$1 $2 $3" = "-m pip install" ] || exit 1
for target; do :; done
mkdir -p "$target/bin" && cp "$HOME/bin/downloaded-uv" "$target/bin/uv"
"""


@dataclass(frozen=True)
class Machine:
    """A clone with only the files that `make` reads, and a PATH with only the programs that a test adds."""

    home: Path

    def install(self, name: str, script: str = "") -> None:
        program = self.home / "bin" / name
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)

    def make(self) -> subprocess.CompletedProcess[str]:
        env = {"PATH": str(self.home / "bin"), "HOME": str(self.home), "TMPDIR": str(self.home)}
        return subprocess.run(
            ["make", ".venv/bin/uv"], cwd=self.home, env=env, capture_output=True, text=True
        )

    def assert_make_succeeds(self) -> None:
        result = self.make()
        assert result.returncode == 0, result.stdout + result.stderr
        subprocess.run([self.home / ".venv/bin/python", "-m", "pip", "--version"], check=True)


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    shutil.copy(ROOT / "Makefile", tmp_path)
    (tmp_path / "tools").mkdir()
    shutil.copy(ROOT / "tools/create-venv.sh", tmp_path / "tools")
    (tmp_path / "bin").mkdir()
    for name in ("cp", "make", "mkdir", "mktemp", "rm", "touch"):
        (tmp_path / "bin" / name).symlink_to(shutil.which(name) or pytest.skip(f"{name} is not installed"))
    return Machine(tmp_path)


def test_second_run_works_after_venv_is_installed(machine: Machine) -> None:
    machine.install("python3", PYTHON_WITHOUT_VENV)
    assert machine.make().returncode != 0
    machine.install("python3", WORKING_PYTHON)
    machine.assert_make_succeeds()


def test_half_made_environment_is_replaced(machine: Machine) -> None:
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", machine.home / ".venv"], check=True)
    machine.install("python3", WORKING_PYTHON)
    machine.assert_make_succeeds()


def test_environment_is_replaced_if_its_python_is_gone(machine: Machine) -> None:
    machine.install("python3", WORKING_PYTHON)
    machine.assert_make_succeeds()
    (machine.home / ".venv/.installed").touch()
    (machine.home / ".venv/bin/python").unlink()
    (machine.home / ".venv/bin/python").symlink_to(machine.home / "uninstalled")
    machine.assert_make_succeeds()
    assert not (machine.home / ".venv/.installed").exists()


def test_usable_environment_without_a_marker_is_kept(machine: Machine) -> None:
    machine.install("python3", WORKING_PYTHON)
    subprocess.run([machine.home / "bin/python3", "-m", "venv", machine.home / ".venv"], check=True)
    (machine.home / ".venv/of-the-user").touch()
    machine.assert_make_succeeds()
    assert (machine.home / ".venv/of-the-user").exists()


@pytest.mark.parametrize(
    ("python", "uv_name", "requested"),
    [
        (PYTHON_WITHOUT_VENV, "uv", os.path.realpath(sys.executable)),
        (OLD_PYTHON, "uv", ">=3.11"),
        (OLD_PYTHON_WITH_PIP, "downloaded-uv", ">=3.11"),
    ],
    ids=["no venv", "too old", "too old and no uv"],
)
def test_uv_supplies_the_environment(machine: Machine, python: str, uv_name: str, requested: str) -> None:
    machine.install("python3", python)
    machine.install(uv_name, WORKING_UV)
    machine.assert_make_succeeds()
    assert f"--python {requested} " in (machine.home / "uv-arguments").read_text()


@pytest.mark.parametrize(
    ("python", "program", "command"),
    [
        (PYTHON_WITHOUT_VENV, "apt-get", f"sudo apt-get install python3.{sys.version_info.minor}-venv"),
        (OLD_PYTHON, "apt-get", "curl -LsSf https://astral.sh/uv/install.sh | sh"),
        (OLD_PYTHON, "brew", "brew install uv"),
        (OLD_PYTHON, "uv", "make PYTHON="),
    ],
    ids=["no venv", "too old", "Homebrew", "uv is offline"],
)
def test_failure_names_the_command_that_helps(
    machine: Machine, python: str, program: str, command: str
) -> None:
    machine.install("python3", python)
    machine.install(program, "exit 1")
    result = machine.make()
    assert result.returncode != 0
    assert command in result.stderr
    assert not (machine.home / ".venv").exists()


@pytest.mark.parametrize("folder", ["my tools", "my clone/.venv/bin"])
def test_path_of_uv_may_have_a_space(tmp_path, folder):
    clone = tmp_path / "my clone"
    clone.mkdir()
    for name in ("Makefile", "pyproject.toml", "requirements", "server", "tests"):
        (clone / name).symlink_to(ROOT / name)

    (tmp_path / folder).mkdir(parents=True)
    (tmp_path / folder / "uv").touch(0o755)
    env = {"PATH": f"{tmp_path / folder}:{os.environ['PATH']}"}
    result = subprocess.run(["make", "--dry-run", "run"], cwd=clone, env=env, capture_output=True, text=True)

    assert result.returncode == 0, result.stderr
    assert f"{folder}/uv" not in result.stdout
