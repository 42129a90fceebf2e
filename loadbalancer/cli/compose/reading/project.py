"""Finds a Compose project, and runs Docker Compose on it."""

import json
import os
import re
import shlex
import subprocess
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from loadbalancer.api.commands import Command
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker import compose_labels
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.cli.client.containers import read_remembered_projects, run_docker
from loadbalancer.cli.compose.reading.choices import Choices, ComposeOptions, read_choices
from loadbalancer.cli.compose.reading.files import NESTING_PROBLEM, check_limits
from loadbalancer.cli.compose.reading.model import Model, ProjectRefusedError, repair_model
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.output.steps import Step
from loadbalancer.config.values.text_file import is_too_deep

STDERR_FD = 2

Container = ContainerDetails
"""The output of `docker inspect` for one container."""

RawTemplate = dict[str, Any]
"""What a `ContainerTemplate` is validated from: its dump, or inspect data with some added keys."""

StepTitles = tuple[str, str]
"""What the user is told while a command of Compose runs, and afterwards. They replace its own output, unless
it fails or is slow.
"""

_ENVIRONMENT = {
    # The templates are orphans while they exist, and so are the services of inactive profiles. The
    # module `orphans` deals with the real ones.
    "COMPOSE_IGNORE_ORPHANS": "1",
    "COMPOSE_REMOVE_ORPHANS": "0",
}


@dataclass(frozen=True)
class ComposeProject:
    """A project, with the options that select it and the choices of its previous `up`."""

    options: ComposeOptions
    model: Model = field(repr=False)
    stored: Choices

    @property
    def name(self) -> str:
        return str(self.model["name"])

    @property
    def directory(self) -> str:
        """The directory to which the paths in the project's files are relative."""
        files = self.options.files or os.environ.get("COMPOSE_FILE", "").split(os.pathsep)
        return os.path.abspath(os.path.dirname(files[0]))

    def format_command(self, *arguments: str) -> str:
        """Return a command of Compose that the user can run on this project."""
        return shlex.join(["docker", "compose", *self.options.to_arguments(), *arguments])

    def run(self, *arguments: str, failure: str, step: StepTitles | None = None) -> None:
        """Run a command of Compose on the user's files. `failure` is the message if it fails."""
        _run_compose([*self.options.to_arguments(), *arguments], failure, step)

    def run_model(self, model: Model, *arguments: str, failure: str, step: StepTitles | None = None) -> None:
        """Run a command of Compose on a changed model. The model has secrets, so it goes through a pipe."""
        _run_compose([*self._get_model_options(model), *arguments], failure, step, _format_model(model))

    def dry_run_model(self, model: Model, *arguments: str) -> set[str]:
        """Return the objects that `run_model` would change, such as `Network shop_default`."""
        argv = [*self._get_model_options(model), "--dry-run", "--progress=json", *arguments]
        result = _call_compose(argv, _format_model(model), subprocess.PIPE, subprocess.STDOUT)
        affected = set()
        for line in result.stdout.splitlines():
            with suppress(ValueError, KeyError):  # The real run reports warnings and errors.
                affected.add(json.loads(line)["id"])
        return affected

    def read_config_hashes(self) -> dict[str, str]:
        """Return the hash by which Compose tells whether a container is up to date, by service."""
        # On the user's files, some versions of this command leave out the variables of `env_file`.
        argv = [*self._get_model_options(self.model), "config", "--hash=*"]
        result = _call_compose(argv, _format_model(self.model), subprocess.PIPE)
        if result.returncode:
            raise CommandError(
                "`docker compose config` failed; see its message above", code=ErrorCode.DOCKER_ERROR
            )
        return dict(line.split() for line in result.stdout.splitlines())

    def read_yaml(self) -> str:
        """Return the model as YAML, which unlike the JSON has the `x-` keys of services."""
        argv = [*self.options.to_arguments(), "config"]
        return _call_compose(argv, None, subprocess.PIPE, subprocess.DEVNULL).stdout

    def read_single_file(self, file: str) -> Model:
        """Return the model of one file, or an empty one if Compose cannot read that file by itself."""
        options = self.options.model_copy(update={"files": (file,), "project_name": self.name})
        argv = [*options.to_arguments(), f"--project-directory={self.directory}", "config", "--format=json"]
        result = _call_compose([*argv, "--no-consistency"], None, subprocess.PIPE, subprocess.DEVNULL)
        return {} if result.returncode else _parse_model(result.stdout)

    def _get_model_options(self, model: Model) -> list[str]:
        profiles = {name for service in model["services"].values() for name in service.get("profiles", ())}
        options = ComposeOptions(
            project_name=self.name,
            files=("-",),
            env_files=self.options.env_files,
            profiles=tuple(sorted(profiles)),
        )
        return [*options.to_arguments(), f"--project-directory={self.directory}"]

    def inspect_services(self, names: Sequence[str]) -> dict[str, list[Container]]:
        """Return the containers that Compose has for each of the services, including stopped ones."""
        listing = run_docker(
            *("ps", "--all", f"--filter=label={compose_labels.LABEL_PROJECT}={self.name}"),
            "--filter=label=com.docker.compose.oneoff=False",
            f'--format={{{{.ID}}}} {{{{.Label "{compose_labels.LABEL_SERVICE}"}}}}',
        )
        ids = [id for id, _, name in (line.partition(" ") for line in listing.splitlines()) if name in names]
        found: dict[str, list[Container]] = {name: [] for name in names}
        containers = json.loads(run_docker("container", "inspect", *ids)) if ids else []
        for container in sorted(containers, key=lambda container: container["Name"]):
            found[container["Config"]["Labels"][compose_labels.LABEL_SERVICE]].append(container)
        return found

    def find_running(self, names: Sequence[str]) -> dict[str, str]:
        """Return the service of each running container of the named services, by container ID."""
        found = self.inspect_services(names) if names else {}
        return {
            container["Id"]: name
            for name in found
            for container in found[name]
            if container["State"]["Running"]
        }

    def select_undefined(self, names: Collection[str]) -> list[str]:
        """Return those of the services that the files do not have, even in an inactive profile."""
        missing = {*names} - self.model["services"].keys()
        if not missing:
            return []
        argv = [*self.options.to_arguments(), "--profile=*", "config", "--services"]
        result = _call_compose(argv, None, subprocess.PIPE)
        # An inactive service may lack its env file. Nothing is then known to be undefined.
        return [] if result.returncode else sorted(missing - {*result.stdout.split()})

    def create_templates(self, model: Model, names: Sequence[str]) -> list[Container]:
        """Let Compose create a stopped container for each of the services, and return what they were."""
        try:
            self.run_model(
                model,
                *("--progress=quiet", "up", "--no-start", "--no-deps", "--force-recreate", *names),
                failure="Compose cannot create the containers, and nothing was deployed",
            )
        finally:
            found = self.remove_services(names)

        if not all(found.values()):
            raise CommandError(
                "another command has removed the containers that Compose created, and nothing was deployed; "
                "run only one `up` of a project at a time",
                code=ErrorCode.DOCKER_ERROR,
            )
        return [found[name][0] for name in names]

    def remove_services(self, names: Sequence[str]) -> dict[str, list[Container]]:
        """Remove the containers of the services with their anonymous volumes, and return what they were."""
        found = self.inspect_services(names)
        if ids := [container["Id"] for containers in found.values() for container in containers]:
            run_docker("rm", "--force", "--volumes", *ids)
        return found


def load_project(given: ComposeOptions) -> ComposeProject:
    """Return the project that the options select. Missing options are those of its previous `up`, unless
    that used other files.

    Raises:
        ProjectRefusedError: Compose rejects the files, or several projects run from this directory.
    """
    if "-" in given.files:
        raise ProjectRefusedError("--file: standard input cannot be read again; name a file")

    named = given.project_name or os.environ.get("COMPOSE_PROJECT_NAME")
    known = {name: read_choices(name) for name in ([named] if named else read_remembered_projects())}
    candidates = [name for name, choices in known.items() if choices.applies_to(given)]
    if len(candidates) > 1:
        raise ProjectRefusedError(
            f"several projects were deployed from this directory: {', '.join(candidates)}; pass "
            "--project-name, or remove one and its versions with: "
            f"{Command('down', ['WEB_SERVICE'], project='NAME')}"
        )

    stored = known[candidates[0]] if candidates else Choices()
    options = given.with_defaults(stored.options)
    _check_remembered_files(options, given)
    model = _read_model(options)

    if [model["name"]] != candidates:
        stored = known.get(model["name"]) or read_choices(model["name"])
        its_options = given.with_defaults(stored.options if stored.applies_to(given) else ComposeOptions())
        # A project whose `name` was edited has no options yet, but still needs its files.
        if stored.webs and its_options != options:
            options = its_options
            _check_remembered_files(options, given)
            model = _read_model(options)

    return ComposeProject(options, model, stored)


def _check_remembered_files(options: ComposeOptions, given: ComposeOptions) -> None:
    """Explain a missing file that the user has not named. The previous `up` may have run elsewhere."""
    remembered = {
        "--file": () if given.files else options.files,
        "--env-file": () if given.env_files else options.env_files,
    }
    for option, paths in remembered.items():
        for path in paths:
            is_local = ":" not in path  # Compose also reads Git repositories and OCI artifacts.
            if is_local and not os.path.exists(path):
                raise ProjectRefusedError(
                    f"the previous `up` used {option} {path}, which cannot be found from this directory; "
                    f"pass {option} with the path from here",
                    code=ErrorCode.INVALID_CONFIG_FILE,
                )


def _read_model(options: ComposeOptions) -> Model:
    check_limits(options.files)

    argv = [*options.to_arguments(), "config", "--format=json"]
    result = _call_compose(argv, None, subprocess.PIPE)
    if result.returncode:
        used = "".join(f" {argument}" for argument in options.to_arguments())
        raise ProjectRefusedError(
            f"`docker compose{used} config` failed; see its message above", code=ErrorCode.INVALID_CONFIG_FILE
        )
    return repair_model(_parse_model(result.stdout))


def _parse_model(text: str) -> Model:
    with suppress(RecursionError):
        model: Model = json.loads(text)
        if not is_too_deep(model):
            return model

    raise ProjectRefusedError(NESTING_PROBLEM, code=ErrorCode.INVALID_CONFIG_FILE)


def _format_model(model: Model) -> str:
    """Return a model as JSON that is also valid YAML, which is how Compose reads it.

    YAML has no surrogate pairs, with which JSON escapes the characters beyond U+FFFF, so those stay as they
    are. The others are escaped, because YAML refuses some of them, and takes some for line breaks.
    """
    text = json.dumps(model, ensure_ascii=False)
    return re.sub(r"[\x7f-\uffff]", lambda match: f"\\u{ord(match[0]):04x}", text)


def _run_compose(
    arguments: Sequence[str], failure: str, titles: StepTitles | None, text: str | None = None
) -> None:
    def call(output: int) -> None:
        if _call_compose(arguments, text, output, output).returncode:
            raise CommandError(failure, code=ErrorCode.DOCKER_ERROR)

    if titles is None:
        call(STDERR_FD)
        return
    running, finished = titles
    with Step(running) as step:
        call(step.capture_output().fileno())
        step.finish(finished)


def _call_compose(
    arguments: Sequence[str], text: str | None, stdout: int, stderr: int | None = None
) -> subprocess.CompletedProcess[str]:
    argv = ["docker", "compose", *arguments]
    try:
        return subprocess.run(
            argv, input=text, stdout=stdout, stderr=stderr, encoding="utf-8", env=os.environ | _ENVIRONMENT
        )
    except OSError as error:
        raise CommandError(
            f"cannot run docker, which a Compose project needs: {error.strerror}",
            code=ErrorCode.COMMAND_NOT_FOUND,
        ) from None
