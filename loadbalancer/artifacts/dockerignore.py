"""Tells whether `docker build` sends a file to the builder, by the rules of `.dockerignore`."""

import os
import re
from pathlib import Path

from loadbalancer.config.values.text_file import MAX_IGNORE_FILE_BYTES, read_bytes

_WILDCARDS = {"**/": "(?:.*/)?", "**": "(?:.*/)?", "*": "[^/]*", "?": "[^/]"}
_TOKEN = re.compile(r"\*\*/?|[*?]|\[[^\]]+\]|\\?.", re.DOTALL)


def find_dockerfile(context: Path) -> Path:
    """Return the default Dockerfile of a context, which may not exist. Podman calls it `Containerfile`."""
    dockerfile, containerfile = context / "Dockerfile", context / "Containerfile"
    return containerfile if containerfile.is_file() and not dockerfile.is_file() else dockerfile


def is_in_build_context(context: Path, dockerfile: Path, name: str) -> bool:
    """Return whether any builder would receive the file with the relative path `name`.

    BuildKit prefers an ignore file that is named after the Dockerfile, and the legacy builder knows none.
    Both must therefore list the file.
    """
    own = dockerfile.with_name(f"{dockerfile.name}.dockerignore")
    files = [context / ".dockerignore", *([own] if own.is_file() else [])]
    return not all(
        file.is_file() and _is_ignored(read_bytes(file, MAX_IGNORE_FILE_BYTES), name) for file in files
    )


def format_pattern(name: str) -> str:
    """Return a line of `.dockerignore` that matches only the file with the relative path `name`."""
    return re.sub(r"^[#!]|[\\*?\[\]]", r"\\\g<0>", name)


def _is_ignored(rules: bytes, name: str) -> bool:
    """The last pattern that matches decides. Unlike in `.gitignore`, every pattern starts at the top."""
    is_ignored = False
    for line in os.fsdecode(rules).removeprefix("\ufeff").split("\n"):
        pattern = line.strip().removeprefix("!").strip()
        if pattern and not line.startswith("#") and _matches(os.path.normpath(pattern).lstrip("/"), name):
            is_ignored = not line.strip().startswith("!")
    return is_ignored


def _matches(pattern: str, name: str) -> bool:
    """Return whether a pattern matches a path or one of its directories."""
    tokens = _TOKEN.findall(pattern)
    parts = [*map(_translate, tokens)]

    # `**` stands for whole directories, so `config/**.env` does not match `config/prod.env`. It matches any
    # text only at the end, and at the start of a pattern that has no other wildcard.
    if tokens[-1:] == ["**"]:
        parts[-1] = ".*"
    elif tokens[:1] == ["**"] and not re.search(r"[*?\[\]\\]", pattern[2:]):
        parts[0] = ".*"

    expression = "".join(parts)
    try:
        return re.fullmatch(f"{expression}(?:/.*)?", name, re.DOTALL) is not None
    except re.error:  # Docker rejects the pattern too.
        return False


def _translate(token: str) -> str:
    if token in _WILDCARDS:
        return _WILDCARDS[token]
    return token if token.startswith("[") and len(token) > 1 else re.escape(token[-1])
