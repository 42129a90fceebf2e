"""Builds the startup warning about an admin API that is insufficiently protected. No I/O."""

from collections.abc import Mapping, Sequence

from loadbalancer.config.lints.placeholders import is_placeholder_token
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.config.values.types import STRONG_TOKEN_LENGTH, parse_listen
from loadbalancer.net.hostnames import is_loopback

ADMIN_TOKEN_HINT = (
    "set --admin-token (LB_ADMIN_TOKEN) to a random value, such as the output of `openssl rand -hex 16`"  # noqa: S105
)


def describe_admin_exposure(
    settings: GlobalOptions, published_hosts: Mapping[int, Sequence[str]] | None = None
) -> str:
    """Return a warning if the admin token can be guessed, or if there is no token and other machines can
    reach the admin API. Otherwise, return an empty string.

    Args:
        published_hosts: In a container, the host addresses on which each port is published.
    """
    if settings.admin_token is not None:
        if is_placeholder_token(settings.admin_token):
            return "--admin-token is a placeholder or a path that is taken literally, so it could be guessed"
        if len(settings.admin_token.get_secret_value()) >= STRONG_TOKEN_LENGTH:
            return ""
        return f"--admin-token has fewer than {STRONG_TOKEN_LENGTH} characters, so it could be guessed"
    host, port = (
        parse_listen(settings.admin_listen) if settings.admin_listen else (settings.host, settings.port)
    )
    if not port or is_loopback(host):
        return ""
    # A port that is not published at all may still be public, through host networking or another proxy.
    published = (published_hosts or {}).get(port)
    if published and all(map(is_loopback, published)):
        return ""
    return f"no --admin-token is set, so anyone who can reach port {port} can run programs on this machine"
