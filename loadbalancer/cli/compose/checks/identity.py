"""Checks that `up` means the project that runs: the same name, Compose files and env files. No I/O.

The user's machine records which project belongs to which directory. A container label would change with each
checkout, and Compose would then recreate the load balancer.
"""

import os
from collections.abc import Iterable, Iterator, Mapping

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.plan import PlanNote, make_data_note
from loadbalancer.backends.docker.compose_labels import LABEL_PROJECT
from loadbalancer.backends.docker.containers.config import get_labels
from loadbalancer.cli.compose.checks import mounts
from loadbalancer.cli.compose.reading.choices import (
    Choices,
    ComposeOptions,
    list_selected_files,
    normalize_files,
)
from loadbalancer.cli.compose.reading.model import ProjectRefusedError
from loadbalancer.cli.compose.reading.observed import LABEL_DIRECTORY, ObservedProject, is_running
from loadbalancer.cli.compose.reading.project import ComposeProject, Container

LABEL_FILES = "com.docker.compose.project.config_files"
LABEL_ENV_FILES = "com.docker.compose.project.environment_file"


def check_options(project: ComposeProject, given: ComposeOptions, observed: ObservedProject) -> None:
    """Raise `ProjectRefusedError` if the project runs with an option that is neither given nor remembered."""
    previous = project.stored.options if project.stored.webs else _read_options(project, observed.containers)
    _refuse_missing_options(project, given, previous)


def check_local_options(
    project: ComposeProject, given: ComposeOptions, local: Mapping[str, ComposeOptions]
) -> None:
    """Like `check_options`, for a project that only this client remembers, as after `down` and a prune.

    Args:
        local: The result of `read_local_options`.
    """
    if project.stored.webs:
        return
    is_selected = given.project_name or os.environ.get("COMPOSE_PROJECT_NAME") or list_selected_files(given)
    if project.name in local:
        _refuse_missing_options(project, given, local[project.name])
    elif not is_selected and project.options == ComposeOptions():
        for name, options in local.items():
            if arguments := options.to_arguments():
                raise ProjectRefusedError(
                    f"this directory was deployed as {name}, with {' '.join(arguments)}; pass that again, or "
                    f"pass --project-name {project.name} for another project",
                    code=ErrorCode.MISSING_PARAMETER,
                )


def _refuse_missing_options(project: ComposeProject, given: ComposeOptions, previous: ComposeOptions) -> None:
    for option, key, variable in (
        ("--file", "files", "COMPOSE_FILE"),
        ("--env-file", "env_files", "COMPOSE_ENV_FILES"),
        ("--profile", "profiles", "COMPOSE_PROFILES"),
    ):
        is_chosen = getattr(given, key) or getattr(project.options, key) or os.environ.get(variable)
        if (values := getattr(previous, key)) and not is_chosen:
            arguments = " ".join(f"{option} {value}" for value in values)
            raise ProjectRefusedError(
                f"the project {project.name} was started with {arguments}; pass that again, or pass "
                f"{option} '' to deploy without it",
                code=ErrorCode.MISSING_PARAMETER,
            )


def _read_options(project: ComposeProject, containers: Iterable[Container]) -> ComposeOptions:
    """Return the files with which Compose has created the newest container, unless they are the defaults."""
    newest = max(containers, key=lambda container: container["Created"], default=None)
    labels = get_labels(newest) if newest else {}
    directory = labels.get(LABEL_DIRECTORY, project.directory)

    def read_paths(label: str) -> tuple[str, ...]:
        # A hyphen is standard input, through which `up` passes its own models.
        paths = [path for path in labels.get(label, "").split(",") if os.path.basename(path) not in ("", "-")]
        return tuple(path.removeprefix(directory + os.sep) for path in paths)

    files = read_paths(LABEL_FILES)
    env_files = read_paths(LABEL_ENV_FILES)
    return ComposeOptions(
        files=() if normalize_files(files) == normalize_files(()) else files,
        env_files=() if env_files == (".env",) else env_files,
    )


def list_notes(
    project: ComposeProject, given: ComposeOptions, observed: ObservedProject, others: Mapping[str, Choices]
) -> Iterator[PlanNote]:
    """Yield the signs that `up` has selected another project than the user means.

    Args:
        others: The stored choices of the projects in `observed.other_projects`, by name.
    """
    is_named = bool(given.project_name or os.environ.get("COMPOSE_PROJECT_NAME"))
    before = [*map(os.path.normpath, project.stored.options.env_files)]
    after = [*map(os.path.normpath, project.options.env_files)]
    if project.stored.webs and before != after:
        message = (
            f"the project {project.name} gets its variables from {', '.join(after) or '.env'} instead of "
            f"{', '.join(before) or '.env'}; for a second project, pass another --project-name"
        )
        # With the same options, Compose would select another project than the remembered one.
        is_doubtful = bool(project.options.project_name) and not is_named
        yield Finding(Kind.NOTICE, None, message, cost="data" if is_doubtful else None).to_note()

    if project.stored.webs:
        return

    files = {*map(os.path.basename, normalize_files(list_selected_files(project.options)))}
    planned = mounts.collect_written_sources(
        mount
        for name in project.model["services"]
        for mount in mounts.list_planned_mounts(project.model, name)
    )

    for name, choices in others.items():
        containers = [
            container for container in observed.other_projects if get_labels(container)[LABEL_PROJECT] == name
        ]
        options = choices.options if choices.webs else _read_options(project, containers)
        its_files = {*map(os.path.basename, normalize_files(choices.selected_files or options.files))}
        if not is_named and (files <= its_files or its_files <= files):
            message = (
                f"these files already run as the project {name}, and {project.name} would start beside it "
                f"with volumes of its own; to update {name}, pass --project-name {name}"
            )
            yield make_data_note(None, "detaches_data", message)

        written = mounts.collect_written_sources(mounts.list_container_mounts(filter(is_running, containers)))
        if shared := planned & written:
            message = f"the project {name} also writes to {', '.join(sorted(shared))}"
            yield make_data_note(None, "shares_data", message)
