"""Builds the load balancer's image from the installed package, without a checkout.

The build uses `Dockerfile.lb` and the installed sources. It takes the installation's compiled modules if they
work in the image, and compiles the sources otherwise. If that fails too, the image is pure Python.
"""

import io
import json
import os
import re
import subprocess
import sys
import tarfile
from collections.abc import Iterable
from functools import cache
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

import click

import loadbalancer
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.client.containers import run_docker
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.output.steps import Step
from loadbalancer.cli.server.release import Release, pack_release
from loadbalancer.cli.shared_options import env_option_kwargs

IMAGE_OPTION = click.option(
    "--lb-image",
    metavar="IMAGE",
    **env_option_kwargs(
        "OWN_IMAGE", "Prebuilt image of the load balancer of a Compose project; default: build one."
    ),
)

REPOSITORY = "loadbalancer"

Image = dict[str, Any]
"""The output of `docker image inspect` for one image."""

_SITE_PACKAGES = Path(loadbalancer.__file__).parent.parent

_EXPOSE = re.compile(rb"^EXPOSE .*\n", re.MULTILINE)
"""The image must expose no port of its own, because Traefik would send requests to the lowest one."""

_IMAGE_PYTHON = re.compile(rb"^ARG BASE_IMAGE=python:(\d+)\.(\d+)", re.MULTILINE)

# The import fails the build if the modules are for another CPU or C library than the image has.
_ADD_MODULES = b"""\
COPY compiled /opt/venv/lib/python%b.%b/site-packages
RUN python -c 'import loadbalancer.net._speedups, loadbalancer.proxy.server'
"""


def choose_image(prebuilt: str | None) -> str:
    """Return `prebuilt`, or else a name whose tag changes with the content of the installed package.

    All clients of one release thus refer to the same image.
    """
    if prebuilt:
        return prebuilt

    # An image that was asked for in pure Python must not stand in for a compiled one later.
    release = _get_release()
    return f"{REPOSITORY}:{release.name}{'' if release.is_compiled else '-pure'}"


def inspect_images(names: Iterable[str]) -> dict[str, Image]:
    """Return those of the images that exist, by the given name or ID."""
    unique = list(dict.fromkeys(names))
    try:
        return dict(zip(unique, json.loads(run_docker("image", "inspect", "--", *unique)), strict=True))
    except CommandError:
        # One missing image fails the whole command.
        if len(unique) < 2:
            return {}
        return {name: image for name in unique for image in inspect_images([name]).values()}


def ensure_image(prebuilt: str | None) -> str:
    """Return the name from `choose_image`, after building or pulling that image if it is missing."""
    name = choose_image(prebuilt)
    if inspect_images([name]):
        return name
    if prebuilt:
        with Step(f"pulling the load balancer's image {name}") as step:
            run_docker("pull", "--", name)
            step.finish("pulled the load balancer's image")
        return name

    with Step("building the load balancer's image, which takes about a minute at first") as step:
        is_compiled = _get_release().is_compiled and _try_compiled_builds(name, step)
        if not is_compiled and (output := _build_image(name, make_build_context(), compiles=False)):
            raise CommandError(
                f"{output}\ncannot build the load balancer's image, which needs Docker Hub and PyPI; see the "
                "output above, or pass a prebuilt image with --lb-image",
                code=ErrorCode.DOCKER_ERROR,
            )
        step.finish(f"built the load balancer's image{'' if is_compiled else ' in pure Python'}")
    return name


def _try_compiled_builds(name: str, step: Step) -> bool:
    """Return whether a compiled image could be built."""
    if _find_compiled_modules():
        failure = _build_image(name, make_build_context(with_modules=True), compiles=False)
        if not failure:
            return True

    step.update("compiling the load balancer once, which takes minutes; LOADBALANCER_COMPILE=0 skips it")
    if failure := _build_image(name, make_build_context(), compiles=True):
        print(f"{failure}\nwarning: compiling has failed, so the image will be slower", file=sys.stderr)
        step.update("building the load balancer's image in pure Python")
    return not failure


def _build_image(name: str, context: bytes, *, compiles: bool) -> str:
    """Return the end of the build's output if it fails, and otherwise an empty string."""
    # A builder in a container keeps the image to itself without --load, which the legacy builder lacks.
    options = ["--load"] if "--load" in run_docker("build", "--help") else []
    options += ["--force-rm", f"--build-arg=LOADBALANCER_COMPILE={int(compiles)}", "--tag", name]
    argv = ["docker", "build", *options, "-"]
    result = subprocess.run(argv, input=context, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    # If two projects build at once, the engine may refuse the second tag. Both images have the same content.
    if not result.returncode or inspect_images([name]):
        return ""
    return "\n".join(result.stdout.decode(errors="replace").splitlines()[-30:]) or "docker build has failed"


def make_build_context(*, with_modules: bool = False) -> bytes:
    """Return a tar archive for `docker build`, to which `with_modules` adds the compiled modules."""
    files = _read_sources()
    # Git may have converted the line ends on Windows, and a shell script must not have them.
    files["docker-entrypoint.sh"] = files["docker-entrypoint.sh"].replace(b"\r\n", b"\n")
    files["Dockerfile"] = _EXPOSE.sub(b"", files.pop("Dockerfile.lb").replace(b"\r\n", b"\n"))
    if with_modules:
        files["Dockerfile"] += _ADD_MODULES % _get_image_python()
        for name in _find_compiled_modules():
            files[f"compiled/{name}"] = (_SITE_PACKAGES / name).read_bytes()

    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            member.mode = 0o755 if name.endswith(".sh") else 0o644
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


def _find_compiled_modules() -> list[str]:
    """Return the installation's compiled modules if they are for Linux and for the image's Python.

    Reusing them saves a compilation, which takes minutes.
    """
    suffix = re.compile(r"\.cpython-{}{}-\w+-linux-gnu\.so$".format(*map(int, _get_image_python())))
    installed = distributions(name="loadbalancer", path=[str(_SITE_PACKAGES)])
    return [str(file) for package in installed for file in package.files or () if suffix.search(file.name)]


def _get_image_python() -> tuple[bytes, bytes]:
    major, minor = _IMAGE_PYTHON.findall(_read_sources()["Dockerfile.lb"])[0]
    return major, minor


def _read_sources() -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(_get_release().archive)) as archive:
        return {member.name: file.read() for member in archive if (file := archive.extractfile(member))}


def _get_release() -> Release:
    return _pack_release(is_compiled=os.environ.get("LOADBALANCER_COMPILE") != "0")


@cache
def _pack_release(*, is_compiled: bool) -> Release:
    try:
        return pack_release(is_compiled=is_compiled)
    except CommandError as error:
        raise CommandError(f"{error}, or pass a prebuilt image with --lb-image") from None
