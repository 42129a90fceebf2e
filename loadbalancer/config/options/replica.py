"""The `serve` options that say how to run a replica, such as its image, command and environment.
`ServiceOptions` inherits them.
"""

import os
from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel, BeforeValidator, Field

from loadbalancer.config.container_template import TemplateOption
from loadbalancer.config.values import validators
from loadbalancer.config.values.env_file import parse_env_file
from loadbalancer.config.values.text_file import read_text
from loadbalancer.config.values.traits import (
    IGNORED_WITHOUT_CONTAINERS,
    NEEDS_CONTAINERS,
    NEEDS_SWARM,
    FileOnly,
    HoldsPath,
    Inheritance,
    NamesSecrets,
    NeedsBackend,
    SecretMarker,
    Versioned,
)
from loadbalancer.config.values.types import CommandLine, PortNumber, split_lines


def _normalize_pairs(value: Any) -> Any:
    """Convert a TOML table to `NAME=VALUE` strings, and pass any other value to `split_lines`."""
    if not isinstance(value, dict):
        return split_lines(value)
    for name, item in value.items():
        if isinstance(item, bool) or not isinstance(item, str | int):
            raise ValueError(f"must have quoted strings as values, but the value of {name} is not a string")
    return tuple(f"{name}={item}" for name, item in value.items())


def _resolve_variables(variables: tuple[str, ...]) -> tuple[tuple[str, str], ...]:
    return validators.resolve_environment(variables, {})


def _make_folder_absolute(folder: str) -> str:
    return os.path.abspath(os.path.expanduser(folder)) if folder else ""


def _make_volumes_absolute(volumes: tuple[str, ...]) -> tuple[str, ...]:
    """Make the source path of each bind mount absolute if it starts with a dot. The Docker Engine does not
    share the load balancer's working directory.
    """
    parts = (volume.partition(":") for volume in volumes)
    return tuple(
        f"{os.path.abspath(source) if source.startswith('.') else source}{colon}{rest}"
        for source, colon, rest in parts
    )


EnvVariables = Annotated[
    tuple[Annotated[str, SecretMarker(), AfterValidator(validators.check_variable)], ...],
    BeforeValidator(_normalize_pairs),
    Inheritance.BY_VARIABLE,
]
Labels = Annotated[
    tuple[Annotated[str, AfterValidator(validators.check_label)], ...], BeforeValidator(_normalize_pairs)
]
LogOptions = Annotated[
    tuple[Annotated[str, AfterValidator(validators.check_log_option)], ...], BeforeValidator(_normalize_pairs)
]
EnvFiles = Annotated[
    tuple[str, ...],
    BeforeValidator(split_lines),
    HoldsPath("file", read_into="env"),
    NamesSecrets(),
    Inheritance.IF_REPEATED,
]
Volumes = Annotated[
    tuple[Annotated[str, AfterValidator(validators.check_volume)], ...], BeforeValidator(split_lines)
]
Tmpfs = Annotated[
    tuple[Annotated[str, AfterValidator(validators.check_tmpfs)], ...], BeforeValidator(split_lines)
]
NetworkNames = Annotated[
    tuple[Annotated[str, AfterValidator(validators.check_network)], ...], BeforeValidator(split_lines)
]
Placements = Annotated[
    tuple[Annotated[str, AfterValidator(validators.check_placement)], ...], BeforeValidator(split_lines)
]
SwarmReferences = Annotated[
    tuple[Annotated[str, AfterValidator(validators.check_reference)], ...], BeforeValidator(split_lines)
]


class ReplicaOptions(BaseModel):
    """Options that say how to run a replica. Their names and syntax follow `docker run`."""

    image: Annotated[str, AfterValidator(validators.check_image), Versioned(), IGNORED_WITHOUT_CONTAINERS] = (
        Field("loadbalancer-server:latest", description="docker: image that replicas run")
    )
    command: Annotated[CommandLine | None, Versioned()] = Field(
        None,
        description="command that replicas run; "
        "default: the image's command, or `python -m server` for processes",
    )
    folder: Annotated[
        str,
        Versioned(convert=_make_folder_absolute),
        HoldsPath("directory"),
        NeedsBackend(("process",), "applies only to processes; for containers, use deploy --build"),
    ] = Field("", description="process: directory with the code to deploy; replicas run in a copy of it")
    replica_port: Annotated[PortNumber, Versioned("port"), IGNORED_WITHOUT_CONTAINERS] = Field(
        5000, description="docker: port on which replicas listen"
    )
    env: Annotated[EnvVariables, Versioned(convert=_resolve_variables, has_pairs=True)] = Field(
        (), description="environment variable for replicas: NAME=VALUE, or NAME to pass on the current value"
    )
    env_file: EnvFiles = Field(
        (), description="file of environment variables for replicas, in the syntax of Compose's env_file"
    )
    volume: Annotated[
        Volumes,
        Versioned("volumes", _make_volumes_absolute),
        HoldsPath("directory", base="docker-host"),
        NEEDS_CONTAINERS,
        Inheritance.ON_OTHER_SERVER,
    ] = Field((), description="docker: volume or bind mount, as SOURCE:TARGET[:ro]")
    tmpfs: Annotated[Tmpfs, Versioned(), NEEDS_CONTAINERS] = Field(
        (), description="docker: tmpfs mount, as PATH[:OPTIONS]"
    )
    memory: Annotated[
        str,
        AfterValidator(validators.check_memory),
        Versioned(convert=validators.parse_memory),
        NEEDS_CONTAINERS,
    ] = Field("0", description="docker: memory limit per replica, such as 512m; 0 means unlimited")
    user: Annotated[
        Annotated[str, AfterValidator(validators.check_user)] | None, Versioned(), NEEDS_CONTAINERS
    ] = Field(None, description="docker: user to run replicas as, USER[:GROUP]; default: the image's user")
    label: Annotated[
        Labels, Versioned("labels", validators.parse_labels, has_pairs=True), NEEDS_CONTAINERS
    ] = Field((), description="docker: container label, as NAME=VALUE")
    log_opt: Annotated[
        LogOptions, Versioned("log_options", validators.parse_labels, has_pairs=True), NEEDS_CONTAINERS
    ] = Field(
        (),
        description="docker: log driver option, such as max-size=50m; "
        "default: max-size=10m and max-file=3, unless "
        "the engine sets its own",
    )
    network: Annotated[
        NetworkNames, Versioned("networks"), IGNORED_WITHOUT_CONTAINERS, Inheritance.ON_OTHER_SERVER
    ] = Field(
        (),
        description="docker: network for replicas to join; requests use the first; "
        "default: the load balancer's "
        "network, or a new one",
    )
    placement: Annotated[Placements, Versioned(), NEEDS_SWARM] = Field(
        (),
        description="swarm: placement constraint or preference, such as node.role==worker or "
        "spread=node.labels.zone",
    )
    swarm_secret: Annotated[
        SwarmReferences, Versioned("secrets"), NEEDS_SWARM, Inheritance.ON_OTHER_SERVER
    ] = Field((), description="swarm: secret to mount in replicas, as NAME[:FILE]")
    swarm_config: Annotated[
        SwarmReferences, Versioned("configs"), NEEDS_SWARM, Inheritance.ON_OTHER_SERVER
    ] = Field((), description="swarm: config to mount in replicas, as NAME[:FILE]")
    container_template: Annotated[TemplateOption, Versioned(), FileOnly(), Inheritance.IF_REPEATED] = Field(
        None, description="docker: `docker inspect` data of the container that replicas are cloned from"
    )

    def read_environment(
        self,
        environ: Mapping[str, str],
        warnings: list[str],
        errors: list[str] | None = None,
        *,
        warn_about_quotes: bool = True,
    ) -> tuple[str, ...]:
        """Merge `--env-file` and `--env` into `NAME=VALUE` strings. `--env` takes precedence.

        Args:
            environ: The load balancer's environment, which supplies the variables that have no value.
            warnings: Receives warnings about file entries whose effect may surprise the user.
            errors: Receives the errors that earlier releases accepted. If None, the first one is raised.
            warn_about_quotes: Whether removing a value's quotes deserves a warning. It does for
                `--env-file`, because the flag of `docker run` with that name keeps them.

        Raises:
            ValueError: A file cannot be read, a line is invalid, or a value is not valid text. The message
                never includes a value.
        """
        values: dict[str, str] = {}
        for name in self.env_file:
            text = read_text(name)
            try:
                parsed = parse_env_file(text, environ)
            except ValueError as error:
                raise ValueError(f"{name}: {error}") from None

            if errors is not None:
                errors += (f"{name}: {error}" for error in parsed.errors)
            elif parsed.errors:
                raise ValueError(f"{name}: {parsed.errors[0]}")

            warnings += parsed.list_warnings(name, warn_about_quotes=warn_about_quotes)
            values |= parsed.values

        pairs = {**values, **dict(validators.resolve_environment(self.env, environ))}
        for name, value in pairs.items():
            if not validators.is_valid_text(value):
                raise ValueError(f"the value of {name} {validators.INVALID_TEXT_MESSAGE}")
        return tuple(f"{name}={value}" for name, value in pairs.items())
