"""Finds keywords in the place of a name or an address."""

import re

from loadbalancer.routing.policy_table import POLICIES

SWITCH_WORDS = frozenset(
    {"off", "false", "no", "none", "null", "disable", "disabled", "0", "on", "true", "yes", "enabled"}
)

_KEYWORDS = {
    "preserve": 'upstream-host = "preserve"',
    **{key: f'hash-on = "{key}"' for key in ("request-id", "client-ip", "path")},
    **dict.fromkeys(("ip", "ip-hash", "client-ip-hash", "clientip", "source"), 'hash-on = "client-ip"'),
    **{name: f'policy = "{name}"' for name in POLICIES},
}
"""The setting that each word asks for."""

_SESSION_COOKIE = re.compile(
    r"(__Host-|__Secure-)?((.*[._-])?(j?session([_-]?id)?|sid)|phpsessid|cfid|\.aspxauth)", re.IGNORECASE
)


def describe_switch(name: str) -> str:
    if name.lower() in SWITCH_WORDS:
        return f"{name} is taken for a name, and is no switch; write a real name, or remove the key"
    return ""


def describe_name(name: str) -> str:
    """Check a name that the user may choose freely."""
    if setting := _KEYWORDS.get(name.lower().replace("_", "-")):
        return f"{name} is taken for a name; for the keyword, write {setting}"
    return describe_switch(name)


def describe_host(host: str) -> str:
    if host in ("_", "0.0.0.0", "[::]", "any", "all", "default", "default_server", "_default_"):  # noqa: S104
        return f"{host} stands only for a host of that very name; write a real host, or remove the key"
    return describe_name(host)


def describe_sticky_cookie(name: str) -> str:
    if _SESSION_COOKIE.fullmatch(name):
        return (
            f"the load balancer sets the cookie {name} itself, and so overwrites any session cookie of that "
            'name; write a name that your application does not use, such as "lb"'
        )
    return describe_name(name)


def describe_log_file(path: str) -> str:
    if path in ("-", "stdout", "stderr") or path.startswith("syslog:"):
        return f"{path} is taken for the name of a file; for the standard output, write access-log = true"
    if re.search(r"\.log(;| \w+;?)$", path):
        return f"{path!r} is taken for the name of a file; write only the path, and use access-log-format"
    return describe_switch(path)


def describe_network(network: str) -> str:
    # The advice is not 0.0.0.0/0, because `trusted-proxies` would then trust the headers of every client.
    if network in ("0.0.0.0", "::"):  # noqa: S104
        return f"{network} is one address, which no client has; list networks, such as 10.0.0.0/8"
    if "/" not in network and network.endswith((".0", "::")):
        return f"{network} is one address; for a network, add the length of its prefix, as in 10.0.0.0/8"
    return ""
