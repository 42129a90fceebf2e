"""Validates option values in the syntax of `docker run`, without accessing files or the Docker Engine.

A validator raises `ValueError` with a sentence fragment such as "must be NAME=VALUE". The caller puts the
option name and the value in front of it. The syntax follows Docker's `docker run` reference.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from posixpath import normpath

NameValuePairs = tuple[tuple[str, str], ...]
"""Name-value pairs in their original order."""

RESERVED_VARIABLES = frozenset({"PORT", "SERVER_ID", "SERVER_NUMBER", "SERVER_VERSION", "FLEET_TOKEN"})
"""Environment variables that the load balancer sets for each replica, and that users therefore cannot set."""

RESERVED_LABEL_PREFIX = "loadbalancer."
"""The prefix of the container labels in which the load balancer stores its own state. Users cannot set such
labels.
"""

MIN_MEMORY_BYTES = 6 << 20
"""The smallest memory limit that the Docker Engine accepts."""

INT64_LIMIT = 1 << 63
"""The exclusive upper limit for integers in the Docker Engine API."""

_MEMORY = re.compile(r"([0-9]{1,19}(?:\.[0-9]{1,19})?) ?([kmgtp]?)(?:i?b)?", re.IGNORECASE | re.ASCII)
INVALID_TEXT_MESSAGE = "must be valid UTF-8 without NUL characters"
"""The error message for a value that `is_valid_text` rejects."""

_IMAGE = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.:/@-]*")
_VOLUME_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]+")
_VOLUME_MODES = frozenset(
    (
        *("ro", "rw", "z", "Z", "nocopy", "copy", "cached", "delegated", "consistent"),
        *("private", "rprivate", "shared", "rshared", "slave", "rslave"),
    )
)
SPREAD_PREFIX = "spread="
"""The prefix of a placement preference that spreads replicas over the values of a node attribute."""
_PLACEMENT = re.compile(rf"{SPREAD_PREFIX}(?P<spread>[\w./-]+)|(?P<attribute>[\w./-]+) *[=!]= *[^\s=!][^=!]*")
_NODE_LABEL_PREFIXES = ("node.labels.", "engine.labels.")
_NODE_ATTRIBUTES = frozenset(
    ("node.id", "node.hostname", "node.role", "node.ip", "node.platform.os", "node.platform.arch")
)
_OBJECT_NAME = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9_.-]{0,62}[a-zA-Z0-9])?")
_USER = re.compile(r"[^:\s]+(?::[^:\s]+)?")


def is_valid_text(text: str) -> bool:
    """Return whether a string can be passed to a program: it has no NUL and can be encoded as UTF-8.

    UTF-8 cannot encode lone surrogates. They can come from JSON, and Python also uses them to represent
    invalid bytes in arguments and environment variables.
    """
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return "\0" not in text


def is_variable_name(text: str) -> bool:
    """Return whether the text is a valid environment variable name."""
    return (
        bool(text)
        and "=" not in text
        and is_valid_text(text)
        and not any(letter.isspace() for letter in text)
    )


def get_entry_name(assignment: str) -> str:
    """Return the start of `NAME=VALUE` that a message may quote.

    An entry that was pasted from YAML has its value, which may be a secret, after a colon or a space.
    """
    return re.split(r"[=:\s]", assignment.lstrip(), maxsplit=1)[0]


def check_variable(text: str) -> str:
    """Validate an `--env` value: `NAME=VALUE`, or just `NAME` to copy the variable from the load balancer's
    environment.
    """
    name = text.partition("=")[0]
    if not name.strip():
        raise ValueError("must be NAME=VALUE, or NAME to pass on the load balancer's value")
    if not is_variable_name(name):
        raise ValueError(
            "must be NAME=VALUE with no space in or around NAME; "
            f"fix the entry that starts with {get_entry_name(text)!r}"
        )
    if not is_valid_text(text):
        raise ValueError(INVALID_TEXT_MESSAGE)
    if name in RESERVED_VARIABLES:
        raise ValueError(f"must not set {name}, {explain_reserved_variable(name)}")
    return text


def explain_reserved_variable(name: str) -> str:
    """Return why one of the `RESERVED_VARIABLES` cannot be set, and what to use instead."""
    reason = "because the load balancer sets it"
    if name == "PORT":
        return f"{reason} (use --replica-port to set a container's port)"
    if name == "SERVER_ID":
        return f"{reason} to the replica's hostname (SERVER_NUMBER has its number)"
    return reason


def resolve_environment(assignments: Iterable[str], environ: Mapping[str, str]) -> NameValuePairs:
    """Convert `--env` values to (name, value) pairs. If a name is repeated, the last value wins.

    A `NAME` without `=` takes its value from `environ`, and is omitted if it is not set there.

    Args:
        assignments: Strings that `check_variable` accepts.
        environ: The load balancer's environment.
    """
    values: dict[str, str] = {}
    for text in assignments:
        name, equals, value = text.partition("=")
        if equals:
            values[name] = value
        elif name in environ:
            values[name] = environ[name]
    return tuple(values.items())


def parse_memory(text: str) -> int:
    """Parse a memory limit such as `512m` into bytes. It must be 0 for no limit, or at least
    `MIN_MEMORY_BYTES`.
    """
    size = parse_size(text)
    if 0 < size < MIN_MEMORY_BYTES:
        number = text.strip()
        advice = f"; a number without a unit means bytes, so write {number}m" if number.isdigit() else ""
        raise ValueError(f"must be at least 6m{advice}")
    return size


def check_log_size(text: str) -> str:
    """Validate a `--log-size` value."""
    if 0 < parse_size(text) < parse_size("10m"):
        raise ValueError("must be 0 or at least 10m")
    return text


def parse_size(text: str) -> int:
    """Parse a number with the unit b, k, m or g (powers of 1024) into bytes."""
    match = _MEMORY.fullmatch(text.strip())
    if match is None:
        # Kubernetes writes the same units as Ki, Mi and Gi.
        is_kubernetes = re.fullmatch(r"[0-9]+(\.[0-9]+)? ?[KMGT]i", text.strip())
        advice = f"; write {text.strip()[:-1].lower()}" if is_kubernetes else ", such as 512m"
        raise ValueError(f"must be a number of bytes with a unit b, k, m or g{advice}")
    size = int(float(match[1]) * 1024 ** " kmgtp".index(match[2].lower() or " "))
    if size >= INT64_LIMIT:
        raise ValueError("must be less than 8192p")
    return size


def format_memory(size: int) -> str:
    """Format a byte count in the largest unit that divides it evenly, such as `512m`."""
    for unit in "gmk":
        step = 1024 ** " kmg".index(unit)
        if size and size % step == 0:
            return f"{size // step}{unit}"
    return f"{size}b"


def check_image(text: str) -> str:
    """Validate that an image name or ID contains only allowed characters. The Docker Engine checks the exact
    syntax later.
    """
    if _IMAGE.fullmatch(text) is None:
        raise ValueError("must be an image name, such as nginx:1.27 or localhost:5000/shop@sha256:…")
    return text


def check_memory(text: str) -> str:
    parse_memory(text)
    return text


def check_volume(text: str) -> str:
    """Validate a `--volume` value: `SOURCE:TARGET`, `SOURCE:TARGET:OPTIONS`, or just `TARGET` for an
    anonymous volume.
    """
    source, target, options = _split_volume(text)
    if source == target and target and not target.startswith("/"):
        raise ValueError(
            f"must have an absolute path as its target, such as $PWD/{target.removeprefix('./')}"
        )
    if not target.startswith("/") or _normalize_target(target) == "/":
        raise ValueError(
            "must be SOURCE:TARGET or SOURCE:TARGET:ro, where TARGET is an absolute path other than /"
        )
    if unknown := sorted(set(filter(None, options.split(","))) - _VOLUME_MODES):
        raise ValueError(f"must end with ro or rw, not {unknown[0]!r}")
    if source and not source.startswith(("/", "./", "../")) and not _VOLUME_NAME.fullmatch(source):
        raise ValueError(
            f"must have a volume name or a path that starts with / or ./ as its source, not {source!r}"
        )
    return text


def _split_volume(text: str) -> tuple[str, str, str]:
    """Split a `--volume` value into (source, target, options). Missing parts are empty strings."""
    parts = text.split(":")
    if len(parts) == 1:
        return "", text, ""
    if len(parts) > 3 or not parts[0]:
        raise ValueError("must be SOURCE:TARGET or SOURCE:TARGET:ro")
    return parts[0], parts[1], parts[2] if len(parts) == 3 else ""


def _normalize_target(target: str) -> str:
    """Normalize a mount point as the Docker Engine does, resolving `.`, `..` and repeated slashes."""
    return "/" + normpath(target).lstrip("/")


def check_tmpfs(text: str) -> str:
    """Validate a `--tmpfs` value: `PATH` or `PATH:OPTIONS`, where the path is absolute and not `/`."""
    path = text.partition(":")[0]
    if not path.startswith("/") or _normalize_target(path) == "/":
        raise ValueError("must be an absolute path other than /")
    return text


def check_mounts(volumes: Sequence[str], tmpfs: Sequence[str]) -> None:
    """Check that no two volumes or tmpfs mounts have the same mount point."""
    targets = [_split_volume(volume)[1] for volume in volumes]
    targets += [path.partition(":")[0] for path in tmpfs]
    mount_points = [_normalize_target(target) for target in targets]
    for mount_point in mount_points:
        if mount_points.count(mount_point) > 1:
            raise ValueError(f"{mount_point} may be mounted only once")


def check_label(text: str) -> str:
    """Validate a `--label` value: `NAME=VALUE`, or just `NAME` for a label with an empty value."""
    name = text.partition("=")[0]
    if not name.strip():
        raise ValueError("must be NAME=VALUE")
    if name.startswith(RESERVED_LABEL_PREFIX):
        raise ValueError(
            f"must not start with {RESERVED_LABEL_PREFIX}, which is reserved for the load balancer's labels"
        )
    return text


def check_log_option(text: str) -> str:
    """Validate that a `--log-opt` value has the form `NAME=VALUE`. The Docker Engine checks later whether its
    log driver supports the option.
    """
    name, _, value = text.partition("=")
    if not name.strip() or not value:
        raise ValueError("must be NAME=VALUE, such as max-size=50m")
    return text


def parse_labels(assignments: Iterable[str]) -> NameValuePairs:
    """Parse `NAME=VALUE` strings into pairs. The last value of a name wins."""
    return tuple({name: value for name, _, value in (text.partition("=") for text in assignments)}.items())


def check_network(text: str) -> str:
    """Validate a `--network` value. `host`, `none` and `container:…` are rejected, because a replica would
    have no IP address of its own.
    """
    if not text or any(character.isspace() for character in text):
        raise ValueError("must be a network name")
    if text in ("host", "none") or text.startswith("container:"):
        raise ValueError("cannot be used, because replicas would have no address of their own")
    return text


def check_placement(text: str) -> str:
    """Validate a `--placement` value: `ATTRIBUTE==VALUE`, `ATTRIBUTE!=VALUE` or `spread=ATTRIBUTE`, where the
    attribute is one that Swarm nodes have.
    """
    match = _PLACEMENT.fullmatch(text)
    if match is None:
        raise ValueError(
            f"must be a constraint such as node.role==worker, or {SPREAD_PREFIX}node.labels.zone"
        )
    attribute = match["spread"] or match["attribute"]
    if not attribute.startswith(_NODE_LABEL_PREFIXES) and attribute not in _NODE_ATTRIBUTES:
        raise ValueError(
            f"has the unknown node attribute {attribute}; use {', '.join(sorted(_NODE_ATTRIBUTES))}, "
            "node.labels.NAME or engine.labels.NAME"
        )
    return text


def check_reference(text: str) -> str:
    """Validate a `--swarm-secret` or `--swarm-config` value: `NAME` or `NAME:FILE`."""
    name, colon, file = text.partition(":")
    if not _OBJECT_NAME.fullmatch(name) or (colon and not file):
        raise ValueError("must be NAME or NAME:FILE")
    return text


def check_user(text: str) -> str:
    """Validate a `--user` value: `USER` or `USER:GROUP`, each a name or a numeric ID."""
    if _USER.fullmatch(text) is None:
        raise ValueError("must be USER or USER:GROUP")
    return text
