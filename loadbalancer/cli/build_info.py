"""Tells whether this installation is compiled, and how to get the compiled build (see `hatch_build.py`)."""

import json
import os
import shlex
import sys
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.metadata import distributions
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import loadbalancer

_PACKAGE = Path(loadbalancer.__file__).parent


def detect_build() -> str:
    """Return "compiled" or "interpreted", without importing the data path."""
    is_compiled = any((_PACKAGE / f"net/_speedups{suffix}").exists() for suffix in EXTENSION_SUFFIXES)
    return "compiled" if is_compiled else "interpreted"


def describe_build() -> str:
    """Explain the build. For the pure Python one, add the command that replaces it, if there is one."""
    if detect_build() == "compiled":
        return "The data path is compiled to machine code."
    summary = "The data path runs as plain Python, which is slower than the compiled build."
    if os.environ.get("LOADBALANCER_IN_IMAGE"):
        return f"{summary} Compilation was turned off when this image was built."
    for distribution in distributions(name="loadbalancer", path=[str(_PACKAGE.parent)]):
        origin = json.loads(distribution.read_text("direct_url.json") or "{}")
        installer = (distribution.read_text("INSTALLER") or "").strip()
        if command := make_compile_command(origin, installer, sys.executable):
            return (
                f"{summary} To compile it, install a C compiler and the Python headers, and run:\n  {command}"
            )
        return f"{summary} An installation from source is compiled if there is a C compiler."
    return f"{summary} A source checkout is never compiled."


def make_compile_command(origin: dict[str, Any], installer: str, python: str) -> str:
    """Return a shell command that installs the same sources again, compiled. Return "" if they are unknown.

    Installers skip a version that is already installed and reuse the wheels that they have built, so the
    command turns off both.

    Args:
        origin: The content of `direct_url.json` (PEP 610), or an empty dictionary.
        installer: The program that installed the package.
        python: The interpreter of the environment.
    """
    source: str = origin.get("url", "")
    if not source or urlsplit(source).path.endswith(".whl"):
        return ""
    if vcs := origin.get("vcs_info"):
        source = f"{vcs['vcs']}+{source}@{vcs['commit_id']}"
    elif source.startswith("file:"):
        source = unquote(urlsplit(source).path)
    if subdirectory := origin.get("subdirectory"):
        source += f"#subdirectory={subdirectory}"
    if installer == "uv":
        command = ["uv", "pip", "install", "--python", python, "--reinstall", "--no-cache"]
    else:
        command = [python, "-m", "pip", "install", "--force-reinstall", "--no-cache-dir"]
    return "LOADBALANCER_COMPILE=1 " + shlex.join([*command, "--no-deps", source])
