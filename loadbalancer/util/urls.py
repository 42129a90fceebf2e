"""Formats the URLs that users are shown."""

ANY_HOST = "*"
"""Stands for the server's own name in a URL, where only the client knows that name."""

DEFAULT_PORTS = {"http": 80, "https": 443}

WILDCARD_ADDRESSES = ("0.0.0.0", "::")  # noqa: S104

LOOPBACK_FOR_WILDCARD = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104
"""The address at which this machine reaches a port that listens on all addresses."""


def format_url(scheme: str, host: str, port: int | None, path: str = "") -> str:
    """Return a URL. The scheme's default port is left out."""
    authority = f"[{host}]" if ":" in host and not host.startswith("[") else host
    if port not in (None, DEFAULT_PORTS[scheme]):
        authority += f":{port}"
    return f"{scheme}://{authority}{path}"
