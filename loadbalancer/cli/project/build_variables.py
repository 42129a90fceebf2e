"""Finds the variables that the build of an image seems to need from an `.env` that it does not get.

A front end's build copies such variables into its pages. Without them it still succeeds, and the pages have
`undefined`. No variable is passed to a build unasked, because the image's history would show a secret.
"""

import os
from collections.abc import Collection
from pathlib import Path

from loadbalancer.artifacts.dockerignore import is_in_build_context
from loadbalancer.cli.project.dockerfile import read_build_variables
from loadbalancer.config.values.env_file import MAX_ENV_FILE_BYTES, parse_env_file
from loadbalancer.config.values.text_file import read_text

_PUBLIC_PREFIXES = ("VITE_", "NEXT_PUBLIC_", "PUBLIC_")
"""Vite, Next.js, and SvelteKit or Astro put the variables with these prefixes into the pages."""

_PRODUCTION_FILES = (".env.local", ".env.production", ".env.production.local")
"""The other files from which those tools take the variables of a production build."""


def describe_missing_variables(context: Path, dockerfile: Path, args: Collection[str] = ()) -> str:
    """Return a warning about the variables that the build lacks, or "" if there is none. It has no value.

    Args:
        args: The names in `build.args`.
    """
    if is_in_build_context(context, dockerfile, ".env") or not (names := _list_names(context / ".env")):
        return ""

    declared, supplied = read_build_variables(dockerfile)

    # Docker drops an argument that no stage declares.
    supplied |= declared.intersection(args)
    for file in _PRODUCTION_FILES:
        if is_in_build_context(context, dockerfile, file):
            supplied.update(name for name in _list_names(context / file) if name.startswith(_PUBLIC_PREFIXES))

    needed = [name for name in names if name in declared or name.startswith(_PUBLIC_PREFIXES)]
    if not (missing := [name for name in needed if name not in supplied]):
        return ""

    steps = []
    if unset := [name for name in missing if name not in args]:
        entries = ", ".join(f'{name} = "..."' for name in unset)
        steps.append(f"set `build.args = {{ {entries} }}` in lb.toml")
    if undeclared := [name for name in missing if name not in declared]:
        steps.append(f"add `ARG {' '.join(undeclared)}` to the stage of {dockerfile.name} that builds")

    return (
        f"the build does not get {', '.join(missing)} from .env, which .dockerignore leaves out; to pass "
        f"what the build needs, {', and '.join(steps)}. Build arguments are not secret: the image shows them"
    )


def _list_names(file: Path) -> list[str]:
    """Return the variables to which an env file gives a value. A missing or invalid file has none."""
    try:
        parsed = parse_env_file(read_text(file, max_bytes=MAX_ENV_FILE_BYTES), os.environ)
    except ValueError:
        return []
    return [name for name, value in parsed.values.items() if value]
