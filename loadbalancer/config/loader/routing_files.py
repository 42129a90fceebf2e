"""Reads the files that `--ring` and `--policy` name, and tries out a policy before requests depend on it."""

import functools
from collections.abc import Collection
from typing import TypeVar

from loadbalancer.config.values.text_file import read_text
from loadbalancer.routing.policy_file import FilePolicy, PolicyFile
from loadbalancer.routing.policy_table import POLICIES
from loadbalancer.routing.routing_file import RoutingFile, RoutingFileError
from loadbalancer.routing.upstream import Upstream

_SAMPLE_KEYS = {"path": ("/", "/home", "/api/users/1/2"), "client-ip": ("192.0.2.1", "2001:db8::1")}
_SAMPLE_REQUEST_IDS = ("123456", "654321", "999999", "9f86d081884c7d659a2feaa0c55ad015")
"""The sample keys for every other `--hash-on`, where a request without a key has its ID in that place. The
last one has the form that the load balancer gives to a request without an ID.
"""

_FileT = TypeVar("_FileT", bound=RoutingFile)


def parse_name_or_file(value: object, names: Collection[str], file_type: type[_FileT]) -> str | _FileT:
    """Return one of the built-in `names` unchanged, or read the Python file that the value names.

    The value may come from the admin API. It can therefore only name a file, and can neither contain code nor
    start a program.

    Raises:
        ValueError: The value is neither a built-in name nor a readable `.py` file of this type.
    """
    if isinstance(value, str) and value in names:
        return value
    if not (isinstance(value, str) and value.lower().endswith(".py")):
        raise ValueError(f"{value!r} must be {', '.join(names)}, or a .py file")

    file = file_type(value, read_text(value))
    file.check_source()
    return file


def parse_policy_option(value: object) -> str | PolicyFile:
    """Parse a `--policy` value with `parse_name_or_file`."""
    return parse_name_or_file(value, POLICIES, PolicyFile)


@functools.lru_cache(maxsize=64)
def validate_policy(
    file: PolicyFile, replicas: int, hash_on: str = "request-id", prefix: str = "Server"
) -> str | None:
    """Call a policy with sample keys. One success is enough, because real keys may look different.

    A start loads the configuration several times. The result is cached, so that the file runs only once here.

    Args:
        replicas: The initial replica count.
        prefix: The start of the replicas' hostnames.

    Returns:
        A warning if the function fails for some of the samples, and otherwise None.

    Raises:
        ValueError: The file cannot be loaded, or its function fails for every sample.
    """
    upstreams = [Upstream(f"{prefix}-{number}", number, "", 0) for number in range(1, max(replicas, 1) + 1)]

    # The file runs afresh, so that the samples leave no trace in the variables of the policy that serves.
    policy = FilePolicy(upstreams, file, file.load())

    keys = _SAMPLE_KEYS.get(hash_on, _SAMPLE_REQUEST_IDS)
    failures = []
    for key in keys:
        try:
            policy.pick(key)
        except RoutingFileError as error:
            failures.append(f"{error.full_message} (in a test call with the key {key!r})")

    if len(failures) == len(keys):
        raise ValueError(failures[0])
    return f"{failures[0]}; such a request gets 500, so let pick accept any text" if failures else None
