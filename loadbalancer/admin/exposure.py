"""What the log says at the start about who can reach the admin paths. Pure."""

from ipaddress import ip_address

from loadbalancer.settings import Settings

LONG_TOKEN = 16
"""Characters from which on a token counts as one that nobody guesses."""

REMEDY = "--admin-token (LB_ADMIN_TOKEN) with a random text, such as that of `openssl rand -hex 16`"


def exposure(settings: Settings) -> str:
    """Tell in words how a stranger could change the fleet; empty: the options show no such way."""
    if settings.admin_token is not None:
        if len(settings.admin_token.get_secret_value()) >= LONG_TOKEN:
            return ""
        return f"--admin-token has fewer than {LONG_TOKEN} characters, so it may be guessed"
    if _is_loopback(settings.host):
        return ""
    return f"there is no --admin-token, so whoever reaches port {settings.port} can start programs here"


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"
