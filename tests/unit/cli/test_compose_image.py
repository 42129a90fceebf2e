"""The name and the build context of the image that `up` builds from the installed package."""

import io
import os
import tarfile
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadbalancer.cli.compose import image
from loadbalancer.cli.errors import CommandError
from loadbalancer.error_codes import ErrorCode
from tests.support.assertions import expect_error


def clear_caches() -> None:
    image._read_package.cache_clear()
    image._read_build_files.cache_clear()


def write(file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)
    clear_caches()


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A small installed package with the real build files."""
    folder = tmp_path / "loadbalancer"
    for name, content in image._read_build_files().items():
        write(folder / "_bundled" / "image" / name, content)
    write(folder / "app.py", b"pass\n")
    monkeypatch.setattr(image, "_PACKAGE", folder)
    yield folder
    clear_caches()


@pytest.mark.parametrize(
    "name", ["app.py", "admin/static/new.js", "_bundled/image/requirements/runtime.lock"]
)
def test_tag_changes_with_content(package: Path, name: str) -> None:
    before = image.choose_image(None)
    write(package / name, b"changed\n")
    assert image.choose_image(None) != before


def test_compiled_installation_gives_same_image(package: Path) -> None:
    before = image.choose_image(None), image.make_build_context()
    for name in ("app.cpython-311-darwin.so", "app.pyd", "__pycache__/app.cpython-311.pyc", ".DS_Store"):
        write(package / name, b"binary")
    assert (image.choose_image(None), image.make_build_context()) == before


def test_context_compiles_nothing_and_exposes_no_port(package: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(image.make_build_context())) as archive:
        files = {member.name: file.read() for member in archive if (file := archive.extractfile(member))}
    assert not [word for word in (b"gcc", b"EXPOSE") if word in files["Dockerfile"]]
    (wheel,) = (content for name, content in files.items() if name.endswith(".whl"))
    with zipfile.ZipFile(io.BytesIO(wheel)) as contents:
        assert [name for name in contents.namelist() if ".dist-info/" not in name] == ["loadbalancer/app.py"]


def test_prebuilt_image_needs_no_build_files(package: Path) -> None:
    (package / "_bundled" / "image" / "Dockerfile.lb").unlink()
    assert image.choose_image("registry.example.com/lb:1") == "registry.example.com/lb:1"
    with expect_error(CommandError, ErrorCode.COMMAND_FAILED, "Dockerfile.lb", "--lb-image"):
        image.choose_image(None)


def install_docker(folder: Path, monkeypatch: pytest.MonkeyPatch, build: str) -> None:
    """Provide a `docker` that runs `build` for a build, and has the image once the file `built` exists."""
    cases = f'"image inspect") test -e built ;; "build --force-rm") {build} ;;'
    (folder / "docker").write_text(f'#!/bin/sh\ncase "$1 $2" in {cases} esac\n')
    (folder / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", str(folder), prepend=os.pathsep)
    monkeypatch.chdir(folder)


def test_image_of_a_concurrent_build_is_used(package: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_docker(package.parent, monkeypatch, "touch built; exit 1")
    assert image.ensure_image(None) == image.choose_image(None)


def test_failed_build_shows_its_output(package: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_docker(package.parent, monkeypatch, "echo no space left; exit 1")
    with pytest.raises(CommandError, match="no space left"):
        image.ensure_image(None)
