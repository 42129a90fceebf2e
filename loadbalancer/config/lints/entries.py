"""Finds the settings of other tools among labels and variables. No message quotes a value."""

import os
import re

from loadbalancer.config.values.masked_names import is_colon_entry
from loadbalancer.config.values.validators import get_entry_name

_PROXY_LABEL = re.compile(
    r"(?:traefik\.(?:http|tcp)\.middlewares\.[^.]+|traefik\.frontend|caddy(?:_\d+)?)(\..+)"
)

_ACCESS_LABELS = {
    "basic-auth": re.compile(r"\.(?:(?:basic|digest)_?auth|auth\.(?:basic|digest))\b"),
    "forward-auth": re.compile(r"\.(?:forward_?auth|auth\.forward)\b"),
    "allow": re.compile(r"\.(?:(?:ip)?(?:white|allow)list|remote_ip|client_ip)\b"),
}
"""Maps each of our access controls to its names in the labels of Traefik and caddy-docker-proxy."""

_SECRET_NAMES = re.compile(r"secret=[A-Z]+_[A-Z_, ]+")


def find_labeled_control(assignment: str) -> str:
    """Return our key for the access control that a label gives to another proxy, or an empty string."""
    match = _PROXY_LABEL.fullmatch(get_entry_name(assignment).lower())

    # In caddy-docker-proxy, a number before a directive sets its order.
    directives = re.sub(r"\.\d+_", ".", match[1]) if match else ""
    return next((key for key, pattern in _ACCESS_LABELS.items() if pattern.search(directives)), "")


def describe_colon_entry(assignment: str) -> str:
    """Check for `NAME:VALUE`, as in Kamal's `--env`. It is no error, because .NET has colons in names."""
    # A name alone, such as `Jwt:Key`, takes its value from the environment.
    if not is_colon_entry(assignment) or assignment in os.environ:
        return ""
    name = get_entry_name(assignment) or "NAME"
    return f"{name} is not set, because the colon after it counts as a part of the name; write {name}=VALUE"


def describe_secret_names(assignment: str) -> str:
    """Check for Kamal's `env.secret`, which lists the names of variables."""
    if not _SECRET_NAMES.fullmatch(assignment):
        return ""
    return (
        "secret is taken for the name of a variable; to take a value from the environment, write "
        'env = ["NAME"], or move it to an env-file'
    )
