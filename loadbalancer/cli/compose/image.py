"""Builds the load balancer's image from the installed package, without a checkout.

The build uses `Dockerfile.lb`, but its stage `wheel` copies a wheel that is made here from the
installed sources. That wheel is pure Python. Installed compiled modules may be for another Python or another
machine than the image, and compiling them again takes minutes.
"""

from __future__ import annotations

import base64
import hashlib
import io
import re
import subprocess
import tarfile
import zipfile
from collections.abc import Mapping
from functools import cache
from pathlib import Path

import click

import loadbalancer
from loadbalancer.cli.compose.connection import run_docker
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.output.steps import Step
from loadbalancer.cli.shared_options import env_option_kwargs
from loadbalancer.error_codes import ErrorCode

IMAGE_OPTION = click.option(
    "--lb-image",
    metavar="IMAGE",
    **env_option_kwargs(
        "OWN_IMAGE", "Prebuilt image of the load balancer of a Compose project; default: build one."
    ),
)

REPOSITORY = "loadbalancer"

_PACKAGE = Path(loadbalancer.__file__).parent

_BUILD_FILES = ("Dockerfile.lb", "docker-entrypoint.sh", "requirements/runtime.lock", "requirements/uv.lock")
"""`hatch_build.py` puts these files of a checkout into the wheel."""

_WHEEL_STAGE = re.compile(r"^FROM \S+ AS wheel\n.*?(?=^FROM )", re.MULTILINE | re.DOTALL)

_EXPOSE = re.compile(r"^EXPOSE .*\n", re.MULTILINE)
"""The image must expose no port of its own, because Traefik would send requests to the lowest one."""

_SKIPPED_FOLDERS = {"__pycache__", "_bundled"}
_SKIPPED_SUFFIXES = {".so", ".pyd", ".pyc"}


def choose_image(prebuilt: str | None) -> str:
    """Return `prebuilt`, or else a name whose tag changes with the content of the installed package."""
    if prebuilt:
        return prebuilt
    digest = hashlib.sha256()
    for name, content in sorted((_read_package() | _read_build_files()).items()):
        digest.update(name.encode() + b"\0" + hashlib.sha256(content).digest())
    return f"{REPOSITORY}:{loadbalancer.__version__.partition('+')[0]}-{digest.hexdigest()[:12]}"


def has_image(name: str) -> bool:
    """Return whether the Docker Engine has the image `name`."""
    try:
        run_docker("image", "inspect", "--format={{.Id}}", "--", name)
    except CommandError:
        run_docker("version")  # This raises the error if the Engine was unreachable.
        return False
    return True


def ensure_image(prebuilt: str | None) -> str:
    """Return the name from `choose_image`, after building or pulling that image if it is missing."""
    name = choose_image(prebuilt)
    if has_image(name):
        return name
    if prebuilt:
        with Step(f"pulling the load balancer's image {name}") as step:
            run_docker("pull", "--", name)
            step.finish("pulled the load balancer's image")
        return name
    with Step("building the load balancer's image, which takes about a minute at first") as step:
        _build_image(name)
        step.finish("built the load balancer's image")
    return name


def _build_image(name: str) -> None:
    # A builder in a container keeps the image to itself without --load, which the legacy builder lacks.
    options = ["--load"] if "--load" in run_docker("build", "--help") else []
    argv = ["docker", "build", *options, "--force-rm", "--tag", name, "-"]
    result = subprocess.run(
        argv, input=make_build_context(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    # If two projects build at once, the engine may refuse the second tag. Both images have the same content.
    if result.returncode and not has_image(name):
        output = "\n".join(result.stdout.decode(errors="replace").splitlines()[-30:])
        raise CommandError(
            f"{output}\ncannot build the load balancer's image, which needs Docker Hub and PyPI; see the "
            "output above, or pass a prebuilt image with --lb-image",
            code=ErrorCode.DOCKER_ERROR,
        )


def make_build_context() -> bytes:
    """Return a tar archive for `docker build`. The same package always gives the same bytes."""
    files = dict(_read_build_files())
    dockerfile = _EXPOSE.sub("", files.pop("Dockerfile.lb").decode())
    files["Dockerfile"] = _WHEEL_STAGE.sub(
        "FROM scratch AS wheel\nCOPY *.whl /wheel/\n\n", dockerfile
    ).encode()
    files[f"loadbalancer-{loadbalancer.__version__}-py3-none-any.whl"] = _make_wheel(_read_package())
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            member.mode = 0o755 if name.endswith(".sh") else 0o644
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


def _make_wheel(package: Mapping[str, bytes]) -> bytes:
    """Return a wheel (PEP 427) of the files in `package`. The lock file gives the dependencies."""
    version = loadbalancer.__version__
    info = f"loadbalancer-{version}.dist-info"
    files = {
        **package,
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: loadbalancer\nVersion: {version}\n".encode(),
        f"{info}/WHEEL": b"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": b"[console_scripts]\nloadbalancer = loadbalancer.cli.main:main\n",
    }
    record = ""
    for name, content in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
        record += f"{name},sha256={digest},{len(content)}\n"
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as wheel:
        for name, content in files.items():
            member = zipfile.ZipInfo(name)
            member.external_attr = 0o644 << 16
            wheel.writestr(member, content, zipfile.ZIP_DEFLATED)
    return buffer.getvalue()


@cache
def _read_package() -> dict[str, bytes]:
    """Return the package's source files by their path in a wheel, without the bundled programs."""
    files = {}
    for path in sorted(_PACKAGE.rglob("*")):
        name = path.relative_to(_PACKAGE.parent)
        is_skipped = path.suffix in _SKIPPED_SUFFIXES or any(
            part in _SKIPPED_FOLDERS or part.startswith(".") for part in name.parts
        )
        if not is_skipped and path.is_file():
            files[name.as_posix()] = path.read_bytes()
    return files


@cache
def _read_build_files() -> dict[str, bytes]:
    installed = _PACKAGE / "_bundled" / "image"
    folder = installed if installed.is_dir() else _PACKAGE.parent
    try:
        # Git may have converted the line ends on Windows, and a shell script must not have them.
        return {name: (folder / name).read_bytes().replace(b"\r\n", b"\n") for name in _BUILD_FILES}
    except OSError as error:
        raise CommandError(
            f"this installation cannot build the load balancer's image ({error.filename}: {error.strerror}); "
            "pass a prebuilt image with --lb-image"
        ) from None
