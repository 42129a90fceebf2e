"""Writes the `.dockerignore` for `init`, so that an image has no secrets, and an edit of lb.toml no effect on
it.
"""

from pathlib import Path

from loadbalancer.artifacts.dockerignore import find_dockerfile, is_in_build_context
from loadbalancer.artifacts.git import query_git
from loadbalancer.cli.project.guess import read_source
from loadbalancer.config.values.text_file import read_text


def complete_ignore_files(directory: Path) -> dict[str, list[str]]:
    """Create or extend the ignore files of a directory's Dockerfile. Return the new lines by file name."""
    dockerfile = find_dockerfile(directory)
    lines = []
    for name, pattern in ((".env", ".env"), ("lb.toml", "lb*.toml")):
        if is_in_build_context(directory, dockerfile, name):
            lines.append(pattern)
    if not lines:
        return {}

    # The author of an existing file has already decided what else the build needs.
    added = {".dockerignore": lines}
    own = f"{dockerfile.name}.dockerignore"
    if (directory / own).is_file():
        added[own] = lines
    elif not (directory / ".dockerignore").exists():
        lines += _list_usual_lines(directory)

        # Docker does not read Podman's ignore file. Its lines go first, so that none readmits a secret.
        if (directory / ".containerignore").is_file():
            lines[:0] = read_text(directory / ".containerignore").splitlines()

    for name in added:
        _append_lines(directory / name, lines)
    return added


def _list_usual_lines(directory: Path) -> list[str]:
    # A committed file such as .env.production or .env.example is an input of the build, and no secret.
    committed = query_git(directory, "ls-files", "--", ".env.*").split()
    lines = [".env.*", *(f"!{name}" for name in committed)]

    dockerfile = find_dockerfile(directory)
    instructions = read_source(dockerfile) if dockerfile.is_file() else ""
    for name in (".git", ".venv", "node_modules"):
        is_copied = any(
            line.upper().startswith(("COPY", "ADD")) and name in line and "--from" not in line
            for line in instructions.splitlines()
        )
        if not is_copied:
            lines.append(name)
    return lines


def _append_lines(file: Path, lines: list[str]) -> None:
    existing = file.read_bytes() if file.exists() else b""
    separator = "\n" if existing and not existing.endswith(b"\n") else ""
    with file.open("a", encoding="utf-8") as output:
        output.write(separator + "\n".join(lines) + "\n")
