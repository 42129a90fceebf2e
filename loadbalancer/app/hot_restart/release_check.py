"""Refuses a hot restart from a release that is too old, before that process lets go of its replicas.

A process of release 2.0 or later names its release in the inheritance. An earlier one does not, so the new
process asks for its metrics, as any client would.
"""

import asyncio
import re

import structlog

from loadbalancer import __version__
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.admin_paths import METRICS_PATH
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.config.values.types import parse_listen
from loadbalancer.errors import BackendError
from loadbalancer.migrations.releases import OLDEST_UPGRADABLE, is_upgradable
from loadbalancer.routing.upstream import authority
from loadbalancer.util.lazy_imports import aiohttp
from loadbalancer.util.urls import LOOPBACK_FOR_WILDCARD

TIMEOUT_SECONDS = 10.0

_BUILD_INFO = re.compile(r'^lb_build_info\{.*\bversion="([^"]+)"', re.MULTILINE)

log = structlog.get_logger(__name__)


async def check_release(release: str, settings: GlobalOptions) -> None:
    """Raise `BackendError` if the old process is too old. `release` is what it has passed on, or ""."""
    release = release or await _ask_for_release(settings)
    if not release:
        # An upgrade must also work if the admin API is off, or has another token or address from now on.
        log.warning(
            "hot restart continues although the release of the old process is unknown",
            code=LogCode.HOT_RESTART_RELEASE_UNKNOWN,
        )
    elif not is_upgradable(release):
        raise BackendError(
            f"{__version__} can replace only {OLDEST_UPGRADABLE} or later by a hot restart, but {release} "
            "is running; restart the load balancer normally this once",
            code=ErrorCode.HOT_RESTART_FAILED,
        )


async def _ask_for_release(settings: GlobalOptions) -> str:
    """Return the release that serves this load balancer's own address, or "" if it does not tell."""
    host, port = (
        parse_listen(settings.admin_listen) if settings.admin_listen else (settings.host, settings.port)
    )
    scheme = "https" if settings.uses_https and not settings.admin_listen else "http"

    connector: aiohttp.BaseConnector
    if port:
        # The certificate names the sites, and not the local address.
        connector = aiohttp.TCPConnector(ssl=False)
        url = f"{scheme}://{authority(LOOPBACK_FOR_WILDCARD.get(host, host), port)}{METRICS_PATH}"
    else:
        connector = aiohttp.UnixConnector(host)
        url = f"http://localhost{METRICS_PATH}"

    try:
        async with (
            asyncio.timeout(TIMEOUT_SECONDS),
            aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=None)) as session,
        ):
            # The old process may pass this path to an application, so only a challenge gets the token.
            response = await session.get(url, allow_redirects=False)
            if response.status == 401 and (token := settings.admin_token or settings.metrics_token):
                response.release()
                headers = {"Authorization": f"Bearer {token.get_secret_value()}"}
                response = await session.get(url, headers=headers, allow_redirects=False)
            match = _BUILD_INFO.search(await response.text(errors="replace"))
    except (aiohttp.ClientError, TimeoutError):
        return ""
    return match[1] if match else ""
