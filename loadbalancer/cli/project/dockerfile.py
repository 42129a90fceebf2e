"""Reads from a Dockerfile what `init` and `up` need to know. What a base image sets stays unknown."""

import glob
import re
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from posixpath import normpath

from loadbalancer.cli.project.guess import read_source


@dataclass
class Image:
    """The last stage of a Dockerfile.

    Args:
        user: The user that runs the program, or an empty string for root.
        copies: The source on this machine and the destination of everything that the Dockerfile copies.
    """

    workdir: PurePosixPath = field(default_factory=lambda: PurePosixPath("/"))
    user: str = ""
    has_entrypoint: bool = False
    volumes: list[str] = field(default_factory=list)
    copies: list[tuple[Path, PurePosixPath]] = field(default_factory=list)

    def resolve(self, path: str) -> PurePosixPath:
        return PurePosixPath(normpath(self.workdir / path))


def find_exposed_port(dockerfile: Path) -> int | None:
    """Return the first TCP port that the last stage exposes, or else the one in its command."""
    stage = re.split(r"(?im)^\s*FROM\s", read_source(dockerfile))[-1]
    match = re.search(r"(?im)^\s*EXPOSE\s+(\d{1,5})(?:/tcp)?(?!\S)", stage)
    match = match or re.search(r"(?im)^\s*CMD\s.*(?:--port\W+|0\.0\.0\.0:)(\d{1,5})\b", stage)
    return int(match[1]) if match else None


def read_image(dockerfile: Path) -> Image:
    """Return the image that a Dockerfile builds from its own directory."""
    image = Image()
    for instruction, words in _list_instructions(dockerfile):
        if instruction == "WORKDIR":
            image.workdir = image.resolve(words[0])
        elif instruction == "USER":
            image.user = "" if words[0].partition(":")[0] in ("root", "0") else words[0]
        elif instruction == "ENTRYPOINT":
            image.has_entrypoint = True
        elif instruction == "VOLUME":
            image.volumes += words
        elif instruction in ("COPY", "ADD"):
            destination = image.resolve(words[-1])
            image.copies += [(source, destination) for source in _list_sources(dockerfile.parent, words[:-1])]
    return image


def read_build_variables(dockerfile: Path) -> tuple[set[str], set[str]]:
    """Return the names that any stage declares with `ARG`, and those to which the file gives a value."""
    declared: set[str] = set()
    assigned: set[str] = set()
    for line in _list_lines(dockerfile):
        instruction, *arguments = line.split() or [""]
        instruction = instruction.upper()
        if instruction == "ARG":
            declared.update(argument.partition("=")[0] for argument in arguments)
        if instruction == "ENV" and len(arguments) > 1 and "=" not in arguments[0]:
            arguments = [f"{arguments[0]}={arguments[1]}"]

        if instruction in ("ARG", "ENV", "RUN"):
            for name, _, value in (argument.lstrip("\"'").partition("=") for argument in arguments):
                # `ENV NAME=$NAME` only passes on a build argument.
                if value.strip("\"'") not in ("", f"${name}", f"${{{name}}}"):
                    assigned.add(name)
    return declared, assigned


def _list_lines(dockerfile: Path) -> list[str]:
    """Return the lines without comments. A continued line is joined with the next one."""
    text = re.sub(r"(?m)^\s*#.*\n", "", read_source(dockerfile))
    return re.sub(r"\\[ \t]*\n", " ", text).splitlines()


def _list_instructions(dockerfile: Path) -> list[tuple[str, list[str]]]:
    """Return the instructions of the last stage and of those that it extends, with their arguments."""
    stages: dict[str, list[tuple[str, list[str]]]] = {}
    instructions: list[tuple[str, list[str]]] = []
    variables: dict[str, str] = {}
    for line in _list_lines(dockerfile):
        expanded = re.sub(r"\$\{?(\w+)\}?", lambda match: variables.get(match[1], match[0]), line)
        words = re.sub(r"""["'\[\],]""", " ", re.sub(r"""=["']""", "=", expanded)).split()
        if len(words) < 2:
            continue

        instruction, *arguments = words
        instruction = instruction.upper()
        if instruction == "FROM":
            names = [word for word in arguments if not word.startswith("--")] or [""]
            instructions = list(stages.get(names[0], ()))
            stages[names[-1]] = instructions
        elif instruction in ("ARG", "ENV") and "=" in arguments[0]:
            variables.update(re.findall(r"(\w+)=(\S*)", " ".join(arguments)))
        elif instruction == "ENV":
            variables[arguments[0]] = " ".join(arguments[1:])
        else:
            instructions.append((instruction, arguments))
    return instructions


def _list_sources(context: Path, arguments: list[str]) -> list[Path]:
    """Return the files and directories that a COPY reads."""
    # What another stage has built is unknown, so the whole project stands in for it.
    if any(argument.startswith("--from") for argument in arguments):
        return [context]

    patterns = [argument.lstrip("/") or "." for argument in arguments if not argument.startswith("--")]
    return [context / name for pattern in patterns for name in sorted(glob.glob(pattern, root_dir=context))]
