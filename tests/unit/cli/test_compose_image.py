"""The name and the build context of the image that `up` builds from the installed package."""

import io
import os
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.compose.reading import image
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.server import release
from tests.support.assertions import expect_error
from tests.support.releases import ROOT

FITTING = "loadbalancer/net/_speedups.cpython-315-x86_64-linux-gnu.so"


def write(file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)
    image._pack_release.cache_clear()


def install_module(package: Path, name: str) -> None:
    write(package.parent / name, b"binary")
    write(package.parent / "loadbalancer-1.dist-info/RECORD", f"{name},,\n".encode())


def read_context(*, with_modules: bool = False) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(image.make_build_context(with_modules=with_modules))) as archive:
        return {member.name: file.read() for member in archive if (file := archive.extractfile(member))}


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A small installed package with the real build files."""
    folder = tmp_path / "loadbalancer"
    for name in release.BUILD_FILES:
        write(folder / "_bundled" / "image" / name, (ROOT / name).read_bytes())
    write(folder / "app.py", b"pass\n")
    monkeypatch.setattr("loadbalancer.__file__", str(folder / "__init__.py"))
    monkeypatch.setattr(release, "PROGRAMS", ())
    monkeypatch.setattr(image, "_SITE_PACKAGES", tmp_path)
    monkeypatch.delenv("LOADBALANCER_COMPILE", raising=False)
    yield folder
    image._pack_release.cache_clear()


@pytest.mark.parametrize(
    "name", ["app.py", "admin/static/new.js", "_bundled/image/requirements/runtime.lock"]
)
def test_tag_changes_with_content(package: Path, name: str) -> None:
    before = image.choose_image(None)
    write(package / name, b"changed\n")
    assert image.choose_image(None) != before


def test_a_pure_python_image_does_not_prevent_a_compiled_one(
    package: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    compiled = image.choose_image(None)
    monkeypatch.setenv("LOADBALANCER_COMPILE", "0")
    assert image.choose_image(None) != compiled


def test_compiled_installation_gives_same_image(package: Path) -> None:
    before = image.choose_image(None), image.make_build_context()
    for name in ("app.cpython-311-darwin.so", "app.pyd", "__pycache__/app.cpython-311.pyc", ".DS_Store"):
        write(package / name, b"binary")
    assert (image.choose_image(None), image.make_build_context()) == before


def test_context_exposes_no_port_and_can_carry_the_compiled_modules(package: Path) -> None:
    install_module(package, FITTING)
    files = read_context()
    assert b"EXPOSE" not in files["Dockerfile"]
    assert "loadbalancer/app.py" in files
    assert read_context(with_modules=True).keys() - files.keys() == {f"compiled/{FITTING}"}


def test_prebuilt_image_needs_no_build_files(package: Path) -> None:
    (package / "_bundled" / "image" / "Dockerfile.lb").unlink()
    assert image.choose_image("registry.example.com/lb:1") == "registry.example.com/lb:1"
    with expect_error(CommandError, ErrorCode.COMMAND_FAILED, "Dockerfile.lb", "--lb-image"):
        image.choose_image(None)


def install_docker(folder: Path, monkeypatch: pytest.MonkeyPatch, build: str) -> None:
    """Provide a `docker` that runs `build` for a build, and has the image once the file `built` exists."""
    cases = f'"image inspect") test -e built && echo "[{{}}]" ;; "build --force-rm") {build} ;;'
    (folder / "docker").write_text(f'#!/bin/sh\ncase "$1 $2" in {cases} esac\n')
    (folder / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", str(folder), prepend=os.pathsep)
    monkeypatch.chdir(folder)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "choice", "attempts"),
    [
        (FITTING, "", ["copied"]),
        (FITTING, "", ["copied", "compiled"]),
        (FITTING, "", ["copied", "compiled", "pure"]),
        (FITTING.replace("315", "311"), "", ["compiled"]),
        ("loadbalancer/net/_speedups.cpython-315-darwin.so", "", ["compiled", "pure"]),
        (FITTING, "0", ["pure"]),
    ],
)
def test_the_fastest_build_that_works_is_kept(
    module: str, choice: str, attempts: list[str], package: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_module(package, module)
    monkeypatch.setenv("LOADBALANCER_COMPILE", choice)
    build = (
        "kind=pure; tar t | grep -q ^compiled/ && kind=copied; case $3 in *=1) kind=compiled;; esac; "
        f"echo $kind >> attempts; test $kind = {attempts[-1]} && touch built"
    )
    install_docker(package.parent, monkeypatch, build)

    assert image.ensure_image(None) == image.ensure_image(None)
    assert Path("attempts").read_text().split() == attempts


def test_image_of_a_concurrent_build_is_used(package: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_docker(package.parent, monkeypatch, "touch built; exit 1")
    assert image.ensure_image(None) == image.choose_image(None)


def test_failed_build_shows_its_output(package: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_docker(package.parent, monkeypatch, "echo no space left; exit 1")
    with pytest.raises(CommandError, match="no space left"):
        image.ensure_image(None)
