"""The traits with which an option's declaration says how the rest of the program must treat it.

A trait is an entry of the field's `Annotated` type, as in `Annotated[bool, Versioned(), NEEDS_CONTAINERS]`. A
type such as `CommandLine` passes its traits on to every option that has this type. Code that treats several
options alike asks `collect_traits` for them, and keeps no list of its own. `access_rules` has the traits of
access controls.

Two things follow from where an option is declared. A change to a field of `GlobalOptions` needs a restart.
And each base class of `ServiceOptions` is one *kind*, which says what a rollback does to its options.
"""

from collections.abc import Callable, Iterator
from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto
from typing import Any, Literal, TypeVar, get_args

from pydantic import BaseModel, SecretStr
from pydantic.fields import FieldInfo

Trait = TypeVar("Trait")


@dataclass(frozen=True)
class Versioned:
    """The option is part of a version's `ServiceSpec`, which says how to run its replicas.

    Args:
        field: The `ServiceSpec` field that stores the value, if its name is not the option's.
        convert: Turns the option's value into that of the field, if the two differ.
        has_pairs: Whether the field holds name-value pairs. A change then replaces only the pairs that it
            names, and keeps those that `deploy` has set.
        needs_deployment: Whether a changed value is reason enough for a new version.
        restarts_replicas: If false, a version that differs only in such options keeps the running replicas.
        is_restored: If false, a rollback keeps the newest value, although the version stores its own.
        belongs_to: Another option without which this one is not part of a version. A change to either takes
            both from the configuration, so a version never combines values that were not configured together.
    """

    field: str = ""
    convert: Callable[[Any], Any] | None = None
    _: KW_ONLY
    has_pairs: bool = False
    needs_deployment: bool = True
    restarts_replicas: bool = True
    is_restored: bool = True
    belongs_to: str = ""


class Inheritance(Enum):
    """How a key passes from `lb.toml` to a destination, such as staging. Declare it for every key that holds
    a secret, data or a name of production.
    """

    ALWAYS = auto()
    """The destination gets production's value. This is the default."""
    NEVER = auto()
    """The key is a permission, which only the destination's own file can give."""
    IF_REPEATED = auto()
    """The destination's file must set the key too. The same value there says that the two share it."""
    ON_OTHER_SERVER = auto()
    """Like `IF_REPEATED`, for the name of something on the server, which another server does not share."""
    BY_VARIABLE = auto()
    """Like `IF_REPEATED`, for each variable that looks like a secret or an address."""


@dataclass(frozen=True)
class Derived:
    """Marks a field of `ServiceSpec` that is not compared, because it follows from the fields `sources`."""

    sources: tuple[str, ...]


@dataclass(frozen=True)
class NeedsBackend:
    """The option works only with some backends.

    Args:
        backends: The names of those backends.
        problem: What the user is told with any other backend.
        is_error: Whether another backend rejects the option. If not, it only warns.
    """

    backends: tuple[str, ...]
    problem: str
    is_error: bool = True


NEEDS_CONTAINERS = NeedsBackend(("docker", "swarm"), "requires containers; use --backend docker")
NEEDS_SWARM = NeedsBackend(("swarm",), "requires a Docker Swarm; use --backend swarm")

IGNORED_WITHOUT_CONTAINERS = NeedsBackend(
    ("docker", "swarm"), "has no effect, because replicas are processes; use --backend docker", is_error=False
)
"""For a container option that is often set for all load balancers on a machine."""


@dataclass(frozen=True)
class NeedsReplicas:
    """The option needs replicas or files of our own, so it conflicts with `--upstream`. The fields of
    `ReplicaOptions`, `VersionOptions` and `StaticOptions` need not say so.
    """


@dataclass(frozen=True)
class NeedsOption:
    """The option has no effect unless the option `name` is set too.

    Args:
        is_error: Whether the option is rejected without the other one. If not, there is only a warning.
    """

    name: str
    is_error: bool = True


@dataclass(frozen=True)
class AppliesIf:
    """The option gets a notice if it is set while a condition does not hold.

    Args:
        condition: Takes the service's `Settings`.
        problem: What the user is told, including the remedy.
    """

    condition: Callable[[Any], object]
    problem: str


@dataclass(frozen=True)
class Lint:
    """A valid value may not mean what its author thinks, and then gets a notice. An option can have several.

    Args:
        describe: Takes the value, or each entry of a list. Returns what it does and what to write instead, or
            an empty string if nothing is suspect. The result quotes no secret.
    """

    describe: Callable[[Any], str]


@dataclass(frozen=True)
class OpaqueText:
    """The text has a syntax of its own, so what looks like a placeholder in it gets no general notice."""


@dataclass(frozen=True)
class HoldsPairs:
    """Each entry is a name, `separator` and a value. The option may be a TOML table, which swallows any key
    that the user writes below it.
    """

    separator: str


@dataclass(frozen=True)
class SecretMarker:
    """The value is secret. It appears in no message and no unit file. `SecretStr` needs no marker."""


@dataclass(frozen=True)
class MayHoldSecret:
    """A password may be anywhere in the value, as in a URL or a command, so no error quotes it."""


@dataclass(frozen=True)
class HoldsCommand:
    """The value is a command line. `config.commands` gives it a shell if it needs one."""


@dataclass(frozen=True)
class HoldsPath:
    """The value is a path, or contains one.

    Args:
        kind: What the path names.
        base: Where the path is looked up: on the load balancer's machine, relative to its working directory;
            among the files of a version; or on the machine that runs the containers.
        read_into: The option that receives the file's contents when the configuration is loaded, if the
            desired state remembers the file for it (see `FileSource`).
    """

    kind: Literal["file", "directory"]
    _: KW_ONLY
    base: Literal["server", "version", "docker-host"] = "server"
    read_into: str = ""


@dataclass(frozen=True)
class NamesSecrets:
    """The value is the path of secret files, which `artifacts.withheld_files` keeps from being published."""


@dataclass(frozen=True)
class FileOnly:
    """Only the configuration file can set the option. It has no flag and no variable."""


@dataclass(frozen=True)
class SetByUp(FileOnly):
    """`loadbalancer up` sets the option, in place of a path on the client. No file can set it."""


@dataclass(frozen=True)
class Guide:
    """The page that explains the option. `path` is relative to `docs/`, and may have an anchor."""

    path: str


def find_trait(field: FieldInfo, kind: type[Trait]) -> Trait | None:
    """Return an option's trait of the class `kind`, or None if it has none."""
    return next(iter(list_traits(field, kind)), None)


def list_traits(field: FieldInfo, kind: type[Trait]) -> list[Trait]:
    """Return all of an option's traits of the class `kind`."""
    entries = (*field.metadata, *_walk_annotation(field.annotation))
    return [entry for entry in entries if isinstance(entry, kind)]


def collect_traits(model: type[BaseModel], kind: type[Trait]) -> dict[str, Trait]:
    """Return the traits of the class `kind` by field name, for the options of `model` that have one."""
    found = {name: find_trait(field, kind) for name, field in model.model_fields.items()}
    return {name: trait for name, trait in found.items() if trait is not None}


def contains_secret(annotation: Any) -> bool:
    """Return whether a type annotation uses `SecretStr` or `SecretMarker` at any depth."""
    return any(
        entry is SecretStr or isinstance(entry, SecretMarker) for entry in _walk_annotation(annotation)
    )


def _walk_annotation(annotation: Any) -> Iterator[Any]:
    """Yield a type and all its parts. pydantic lifts only the outermost `Annotated` into `metadata`."""
    yield annotation
    for argument in get_args(annotation):
        yield from _walk_annotation(argument)
