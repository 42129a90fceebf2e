"""The wheel, installed into an environment of its own, beside modules of a user."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import venv
import zipfile
from importlib.util import find_spec
from pathlib import Path

import pytest

from loadbalancer import __version__
from tests.support.harness import LoadBalancer
from tests.support.simulation.commands import FAILING_SEARCH

ROOT = Path(__file__).parents[3]
PURE = {**os.environ, "LOADBALANCER_COMPILE": "0"}

FAILING_COMPILER = """#!/bin/sh
# Creates every output file except that of the C extension.
case "$*" in *_speedups.c*) exit 1 ;; esac
while [ $# -gt 0 ]; do
    if [ "$1" = -o ]; then : > "$2"; echo "$2" >> "$0.log"; fi
    shift
done
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(folder)],
        cwd=ROOT,
        env=PURE,
        check=True,
    )
    return next(folder.glob("*.whl"))


@pytest.fixture(scope="module")
def python(wheel: Path) -> Path:
    """The interpreter of an environment that has the wheel, and the libraries of ours."""
    environment = wheel.parent / "environment"
    venv.create(environment)
    site = next(environment.glob("lib/python*/site-packages"))
    (site / "libraries.pth").write_text(sysconfig.get_path("purelib"))
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(site)
    return environment / "bin" / "python"


def test_wheel_has_single_top_level_package(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        tops = {name.partition("/")[0] for name in archive.namelist()}
    assert sorted(tops) == ["loadbalancer", f"loadbalancer-{wheel.name.split('-')[1]}.dist-info"]


def test_cli_reports_wheel_version(wheel: Path, python: Path) -> None:
    told = subprocess.check_output([python, "-I", "-m", "loadbalancer", "--version"], text=True)
    assert f"version {wheel.name.split('-')[1]} " in told


def test_each_commit_has_distinct_version(tmp_path: Path) -> None:
    def version_after(*command: str) -> str:
        git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.com"]
        subprocess.run([*git, *command], cwd=tmp_path, check=True, capture_output=True)
        asking = [sys.executable, "-m", "hatchling", "version"]
        return subprocess.check_output(asking, cwd=tmp_path, text=True).strip()

    (tmp_path / "loadbalancer").mkdir()
    for name in ("pyproject.toml", "hatch_build.py", "loadbalancer/__init__.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    commit = ("commit", "--allow-empty", "--message", "more")
    assert version_after("init") == __version__
    assert version_after(*commit).startswith(f"{__version__}.post1+g")
    assert version_after("tag", f"v{__version__}") == __version__
    assert version_after(*commit).startswith(f"{__version__}.post2+g")


def test_build_hook_imports_on_python_3_10() -> None:
    program = "import contextlib; del contextlib.chdir; import hatch_build; hatch_build.version_of_code()"
    subprocess.run([sys.executable, "-B", "-c", program], cwd=ROOT, check=True)


def build_small_project(folder: Path, compiler: Path, choice: str) -> subprocess.CompletedProcess[str]:
    """Build a wheel with the real hook, for a project that has one module to compile."""
    (folder / "loadbalancer/net").mkdir(parents=True)
    for name in ("hatch_build.py", "loadbalancer/net/_speedups.c"):
        shutil.copy(ROOT / name, folder / name)
    (folder / "loadbalancer/__init__.py").write_text('__version__ = "1.0"\n')
    (folder / "loadbalancer/hot.py").write_text("NUMBER = 1\n")
    (folder / "loadbalancer/compiled_modules.txt").write_text("# A comment.\n\nloadbalancer/hot.py\n")
    (folder / "pyproject.toml").write_text(
        '[project]\nname = "loadbalancer"\nversion = "1.0"\n'
        "[tool.hatch.build.targets.wheel.hooks.custom]\ncompiler = []\n"
    )
    variables = {"CC": str(compiler), "LDSHARED": str(compiler), "LOADBALANCER_COMPILE": choice}
    command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel"]
    return subprocess.run(
        command, cwd=folder, env={**os.environ, **variables}, capture_output=True, text=True
    )


@pytest.mark.parametrize("fails_half_way", [False, True])
def test_build_falls_back_to_pure_python(tmp_path: Path, fails_half_way: bool) -> None:
    compiler = tmp_path / "cc"
    if fails_half_way:
        compiler.write_text(FAILING_COMPILER)
        compiler.chmod(0o755)
    result = build_small_project(tmp_path, compiler, "")
    assert result.returncode == 0, result.stderr
    with zipfile.ZipFile(next(tmp_path.glob("dist/*-none-any.whl"))) as archive:
        assert "loadbalancer/hot.py" in archive.namelist()
        assert not [name for name in archive.namelist() if name.endswith(".so")]
    if fails_half_way and find_spec("setuptools"):  # Without it, the build fails before the first module.
        assert ".so\n" in (tmp_path / "cc.log").read_text()


def test_explicit_compilation_does_not_fall_back(tmp_path: Path) -> None:
    assert build_small_project(tmp_path, tmp_path / "missing-cc", "hot").returncode != 0
    assert not list(tmp_path.glob("dist/*.whl"))


@pytest.mark.long
def test_sdist_builds_same_wheel(wheel: Path, tmp_path: Path) -> None:
    build = [sys.executable, "-m", "hatchling", "build", "-d", str(tmp_path)]
    subprocess.run([*build, "-t", "sdist"], cwd=ROOT, check=True)
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Python has it since 3.11.4.
        archive.extractall(tmp_path)
    unpacked = next(path for path in tmp_path.iterdir() if path.is_dir())
    subprocess.run([*build, "-t", "wheel"], cwd=unpacked, env=PURE, check=True)
    again = next(tmp_path.glob("*.whl"))
    with zipfile.ZipFile(wheel) as one, zipfile.ZipFile(again) as other:
        assert sorted(one.namelist()) == sorted(other.namelist())


def test_user_module_does_not_shadow_sample_replica(
    python: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "server.py").write_text("raise SystemExit('this is the module of the user')\n")
    monkeypatch.chdir(tmp_path)
    lb = LoadBalancer("--backend", "process", replicas=1)
    lb.replace_program("-m", "loadbalancer")
    lb._argv[0] = str(python)
    with lb:
        assert lb.call("GET", "/home").json["message"] == "Hello from Server: Server-1"


@pytest.mark.parametrize(
    ("program", "told"),
    [("server", "'replay'"), ("analysis", "Missing argument 'TRACE'")],
)
def test_bundled_programs_run(python: Path, tmp_path: Path, program: str, told: str) -> None:
    argv = [str(python), "-m", "loadbalancer.bundled", program, "replay"]
    result = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 2
    assert told in result.stderr


def test_simulator_prints_a_command_that_runs(python: Path, tmp_path: Path) -> None:
    argv = [str(python), "-m", "loadbalancer.bundled", "analysis", *FAILING_SEARCH]
    found = json.loads(subprocess.run(argv, cwd=tmp_path, capture_output=True).stdout)

    again = subprocess.run(f"{found['command']} --json", shell=True, cwd=tmp_path, capture_output=True)

    assert json.loads(again.stdout)["sentence"] == found["sentence"]


def test_children_of_bundled_programs_find_packages(python: Path, tmp_path: Path) -> None:
    program = (
        "import runpy, subprocess, sys; from loadbalancer import bundled\n"
        "child = [sys.executable, '-c', 'import analysis.simulation.page']\n"
        "runpy.run_module = lambda *_, **__: sys.exit(subprocess.run(child).returncode)\n"
        "sys.argv[1:] = ['analysis']; bundled.main()"
    )
    subprocess.run([str(python), "-c", program], cwd=tmp_path, check=True)


def test_installation_has_build_context_of_image(python: Path, tmp_path: Path) -> None:
    program = (
        "import sys; from loadbalancer.cli.compose.reading import image\n"
        "assert 'site-packages' in image.__file__\n"
        "sys.stdout.buffer.write(image.make_build_context())"
    )
    with open(tmp_path / "context.tar", "wb") as file:
        subprocess.run([str(python), "-c", program], cwd=tmp_path, stdout=file, check=True)
    with tarfile.open(tmp_path / "context.tar") as context:
        assert {"Dockerfile", "docker-entrypoint.sh", "requirements/runtime.lock"} < set(context.getnames())
