"""What the user has chosen for a project, so that a bare `up` is enough the second time.

The choices are stored in a label of an empty volume, as the desired state is. They are therefore the same for
every client, outlast `down`, and can change without a new container.
"""

import json
from collections.abc import Sequence
from typing import Self

from pydantic import BaseModel, ConfigDict, ValidationError

from loadbalancer.cli.compose.connection import run_docker
from loadbalancer.cli.errors import CommandError
from loadbalancer.error_codes import ErrorCode

LABEL_PROJECT = "loadbalancer.choices.project"
LABEL_ORDER = "loadbalancer.choices.order"
"""A label cannot change, so each write creates a volume with the next number. The highest number counts."""
LABEL_TEXT = "loadbalancer.choices.text"


class ComposeOptions(BaseModel):
    """The options that select a project. Paths are relative to the current directory."""

    model_config = ConfigDict(frozen=True)

    project_name: str | None = None
    files: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()
    profiles: tuple[str, ...] = ()

    def with_defaults(self, stored: Self) -> Self:
        """Return a copy in which each missing option has its stored value. An empty value clears it."""
        return type(self)(
            project_name=self.project_name or stored.project_name,
            files=_choose(self.files, stored.files),
            env_files=_choose(self.env_files, stored.env_files),
            profiles=_choose(self.profiles, stored.profiles),
        )

    def to_arguments(self) -> list[str]:
        """Return the options as `docker compose` takes them."""
        return [
            *([f"--project-name={self.project_name}"] if self.project_name else []),
            *(f"--file={file}" for file in self.files),
            *(f"--env-file={file}" for file in self.env_files),
            *(f"--profile={profile}" for profile in self.profiles),
        ]


def _choose(given: Sequence[str], stored: Sequence[str]) -> tuple[str, ...]:
    return tuple(filter(None, given or stored))


class Choices(BaseModel):
    """The stored choices of one project.

    Args:
        webs: The workers of each web service.
    """

    model_config = ConfigDict(frozen=True)

    options: ComposeOptions = ComposeOptions()
    webs: dict[str, tuple[str, ...]] = {}


def read_choices(project: str) -> Choices:
    """Return the stored choices of a project, which are empty before its first `up`."""
    volumes = _list_volumes(project)
    if not volumes:
        return Choices()
    _, name, text = volumes[-1]
    try:
        return Choices.model_validate_json(text)
    except ValidationError:
        raise CommandError(
            f"cannot read the choices of the project {project}; run `docker volume rm {name}`, and then `up` "
            "with the web service, the workers and the options",
            code=ErrorCode.STATE_CORRUPTED,
        ) from None


def write_choices(project: str, choices: Choices) -> None:
    """Store the choices of a project. Without a web service, nothing is left."""
    volumes = _list_volumes(project)
    text = choices.model_dump_json()
    if volumes and volumes[-1][2] == text:
        return
    if choices.webs:
        order = volumes[-1][0] + 1 if volumes else 1
        labels = {LABEL_PROJECT: project, LABEL_ORDER: order, LABEL_TEXT: text}
        options = (f"--label={name}={value}" for name, value in labels.items())
        run_docker("volume", "create", *options, f"loadbalancer-choices-{order}-{project}")
    if volumes:
        run_docker("volume", "rm", *(name for _, name, _ in volumes))


def _list_volumes(project: str) -> list[tuple[int, str, str]]:
    """Return the number, the name and the text of each volume with choices, oldest first."""
    template = f'[{{{{.Label "{LABEL_ORDER}"}}}}, {{{{json .Name}}}}, {{{{json (.Label "{LABEL_TEXT}")}}}}]'
    listing = run_docker("volume", "ls", f"--filter=label={LABEL_PROJECT}={project}", "--format", template)
    return sorted(tuple(json.loads(line)) for line in listing.splitlines())
