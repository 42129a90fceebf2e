"""Finds the placeholders of other tools. The text around one may be a secret, so no message quotes it."""

import re

from pydantic import SecretStr

_VARIABLE = re.compile(
    r"""
    \$\{[A-Za-z_{][^}]{0,200}\}+                # a shell, Compose, GitHub Actions
    | (?<![\w$])\$[A-Z_][A-Z0-9_]*(?![\w$])     # but not a part of a password or a hash
    | \$\([A-Za-z_][^)]{0,200}\)                # a shell, Kubernetes
    | \{(?:\$|env\.|file\.)[^}]{1,200}\}        # Caddy
    | \{\{-?\ ?env\ .{1,200}?\}\}               # Traefik
    | <%=.{1,200}?%>                            # Kamal
    | %[A-Z_]{3,}%                              # Windows
    """,
    re.VERBOSE,
)

_TEMPLATE = re.compile(
    r"""
    \$(?:[a-z]+_[a-z_]+|host|hostname|scheme|uri|args)\b | /\$[1-9]     # nginx
    | \{[a-z_>?][\w.-]*\}                                               # Caddy
    | %\[\w | %\{\w                                                     # HAProxy, Apache
    | \{\{\ ?[a-zA-Z_]                              # Ansible; a Swarm does expand {{.Task.Slot}}
    """,
    re.VERBOSE,
)

_HEADER_TEMPLATE = re.compile(r"(?<![\w$])\$[a-z1-9][a-z0-9_]*(?![\w$])|\{\{|^%[a-zA-Z]{1,3}$")

_PLACEHOLDER_TOKEN = re.compile(
    r"""
    \$[a-z_]+ | \{\{.*\}\} | <[\w-]+> | env:\w+
    | (?:file:/*|@)?(?:/var)?/run/secrets/.+
    | (?:[A-Z]+[_-])*(?:TOKEN|SECRET|PASSWORD)      # the manual's examples, or the name of a variable
    """,
    re.VERBOSE,
)

_SECRET_NAME = re.compile(r"(?:SECRET|PASSWORD|PASSWD|TOKEN|SALT|_PASS|_KEY|_KEY_BASE)$", re.IGNORECASE)

_LITERAL_PROBLEM = "has a placeholder, which is not expanded and stays literal text; write the value itself"


def describe_placeholder(text: str) -> str:
    return _LITERAL_PROBLEM if _VARIABLE.search(text) or _TEMPLATE.search(text) else ""


def describe_header_placeholder(value: str) -> str:
    """Like `describe_placeholder`, but also know the short forms that a path could contain literally."""
    return _LITERAL_PROBLEM if _HEADER_TEMPLATE.search(value) else describe_placeholder(value)


def is_secret_name(variable: str) -> bool:
    return bool(_SECRET_NAME.search(variable))


def is_unexpanded_variable(assignment: str) -> bool:
    """Return whether an entry of `env` is nothing but a reference that was surely meant to be expanded.

    That holds for a secret, which anyone could then guess, and for a reference to the variable itself. Any
    other may be meant for the application, as Spring's `SERVER_PORT=${PORT}` is.
    """
    name, _, value = assignment.partition("=")
    if not _VARIABLE.fullmatch(value):
        return False
    return is_secret_name(name) or name in re.findall(r"\w+", value)


def describe_env_reference(assignment: str) -> str:
    """Check an entry of `env`. Templates other than variables are usually meant for the application."""
    name, _, value = assignment.partition("=")
    if not _VARIABLE.search(value) or is_unexpanded_variable(assignment):  # `unsafe_settings` refuses that.
        return ""
    return (
        f"the reference in {name} is deployed as literal text; to take the value from the environment, write "
        f'env = ["{name}"], or move it to an env-file'
    )


def describe_label_reference(assignment: str) -> str:
    name, _, value = assignment.partition("=")
    return f"{name} {_LITERAL_PROBLEM}" if _VARIABLE.search(value) else ""


def is_placeholder_token(token: SecretStr) -> bool:
    """Return whether a token only stands for a secret, so that anyone could guess it."""
    text = token.get_secret_value().strip("'\"")
    return bool(_VARIABLE.fullmatch(text) or _PLACEHOLDER_TOKEN.fullmatch(text))


def describe_token(token: SecretStr) -> str:
    if not is_placeholder_token(token):
        return ""
    return "is a placeholder or a path, so it counts as no token; give the secret itself as its value"


def describe_metrics_token(token: SecretStr) -> str:
    if not is_placeholder_token(token):
        return ""
    return "is a placeholder or a path, so it opens nothing; give the secret itself as its value"
