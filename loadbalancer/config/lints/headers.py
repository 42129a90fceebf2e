"""Finds the syntax of other proxies in headers. A value may be a secret, so no message quotes it."""

import re

from loadbalancer.config.lints.names import SWITCH_WORDS
from loadbalancer.config.lints.placeholders import describe_header_placeholder

_FORWARDING_HEADERS = frozenset(
    {"host", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-real-ip"}
)
_CLIENT_ADDRESS_HEADERS = frozenset({"x-client-ip", "true-client-ip", "forwarded"})

_QUOTED_HEADERS = ("etag", "if-", "clear-site-data", "sec-", "soapaction", "idempotency-key")
"""The starts of the names whose values are quoted strings by their specifications."""

_QUOTED_TEXT = re.compile(r""""[^"]*"|'[^']*'""")
_SECOND_HEADER = re.compile(
    r"""
    (?:[,;|]\s?|\\n) (?: [A-Z][A-Za-z-]*:(?!//) | [a-z]+(?:-[a-z]+)+:(?:\s|$) )
    | \s [A-Z][A-Za-z]*(?:-[A-Za-z]+)+:
    """,
    re.VERBOSE,
)

_VALUE_FORMATS = {
    "access-control-allow-origin": (
        re.compile(r"\*|null|[\w+.-]+://[^\s,*/]+"),
        "write * or one origin without a wildcard or a final slash, such as https://example.com",
    ),
    "expires": (
        re.compile(r"0|-1|.*\d\d:\d\d.*"),
        'write a date, or a duration as in "Cache-Control: max-age=3600"',
    ),
    "strict-transport-security": (
        re.compile(r".*max-age\s*=.*", re.IGNORECASE),
        "write max-age=SECONDS, or use the key hsts",
    ),
}
"""The syntax and the remedy for each header whose value other proxies compute from a shorter form."""


def describe_header(header: str) -> str:
    """Check an entry of the form `Name: value`."""
    name, _, value = header.partition(":")
    problem = _describe_name(name) or _describe_value(name, value.strip())
    return problem and f"{name} {problem}"


def describe_kept_header(header: str) -> str:
    """Check for a failed attempt to remove a request header, which the application may therefore trust."""
    name = header.partition(":")[0]
    return describe_header(header) if name.startswith("-") or "*" in name else ""


def _describe_name(name: str) -> str:
    if name.startswith("-"):
        return f'is a name that starts with a hyphen; to remove a header, write "{name[1:]}:"'
    if name.startswith("+"):
        return f'is a name that starts with a plus sign; write "{name[1:]}: VALUE" with the whole value'
    if re.search(r"[^\w-]", name):
        return "is taken literally, and matches no other header; list each header by its plain name"
    if re.fullmatch(r"[a-z]+[A-Z][A-Za-z]*", name):
        return 'is sent under that name, and is no option; write the header, as in "X-Frame-Options: DENY"'
    return ""


def _describe_value(name: str, value: str) -> str:
    if problem := describe_header_placeholder(value):
        if name.lower() in _CLIENT_ADDRESS_HEADERS:
            return f"{problem}, or remove the entry and read X-Forwarded-For, which is set for you"

        is_automatic = name.lower() in _FORWARDING_HEADERS
        return f"{problem}, or remove the entry" + (", because it is set for you" if is_automatic else "")

    if value in ('""', "''"):
        return f'is sent with the two quotes as its value; to remove the header, write "{name}:"'

    is_banner = name.lower() in ("server", "x-powered-by")
    if is_banner and value.lower() in SWITCH_WORDS:
        return f'is sent with that text as its value; to remove the header, write "{name}:"'

    if re.search(r"\salways;?$", value) or re.fullmatch(r"[\w/*-]+;", value):
        return 'is sent with its final "always" or semicolon; leave that out'

    if _QUOTED_TEXT.fullmatch(value.removesuffix(";")) and not name.lower().startswith(_QUOTED_HEADERS):
        return "is sent with the quotes around its value; leave them out"

    if _SECOND_HEADER.search(_QUOTED_TEXT.sub("", value)):
        return (
            'gets all that follows as its value; for several headers, write a list such as ["A: 1", "B: 2"]'
        )
    return _describe_format(name, value)


def _describe_format(name: str, value: str) -> str:
    if not value or name.lower() not in _VALUE_FORMATS:
        return ""

    syntax, remedy = _VALUE_FORMATS[name.lower()]
    return "" if syntax.fullmatch(value) else f"is sent as it is, in a form that browsers reject; {remedy}"


def describe_header_pattern(name: str) -> str:
    """Check a header name in which `*` is the only wildcard."""
    if not re.search(r"[^\w*-]|^-|-$", name):
        return ""
    return (
        f"{name} is literal except for any *, so clients can still send the headers that you mean; write a "
        "list of names, or a pattern such as X-Auth-*"
    )
