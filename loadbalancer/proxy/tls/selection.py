"""Builds the certificate selector of a serving process from the settings. Imports are deferred, so that a
load balancer without HTTPS does not load `cryptography`.
"""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from ipaddress import ip_address
from pathlib import Path

from yarl import URL

from loadbalancer.api.defaults import get_state_folder
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.net.hostnames import is_ip_address
from loadbalancer.proxy.tls.cache import CertificateCache
from loadbalancer.proxy.tls.certificate import ChallengeType
from loadbalancer.proxy.tls.context import CertificateSelector, KeyPair
from loadbalancer.proxy.tls.sni import SniSelector
from loadbalancer.proxy.tls.storage import CertificateStorage
from loadbalancer.util.tasks import run_supervised


@asynccontextmanager
async def watch_certificates(certificate: CertificateSelector | None) -> AsyncIterator[None]:
    """Load new and renewed certificates from the storage directory in the background, for the duration of a
    `with` block.
    """
    if certificate is None:
        yield
        return
    async with run_supervised(certificate.watch, "certificate file watcher"):
        yield


def create_selector(settings: GlobalOptions, pairs: Sequence[KeyPair]) -> CertificateSelector:
    """Create the object that selects a certificate for each TLS connection. It selects by SNI, unless the
    only certificate is a single `--tls-cert`.

    Args:
        pairs: The certificate and key pairs that were loaded from `--tls-cert` and `--tls-key`.
    """
    if not is_automatic(settings) and len(settings.tls_cert) == 1:
        return CertificateSelector(pairs)
    certificate_cache = (
        CertificateCache(get_certificate_storage(settings)) if is_automatic(settings) else None
    )
    return SniSelector(pairs, certificate_cache, get_ip_subject(settings))


def get_certificate_storage(settings: GlobalOptions) -> CertificateStorage:
    """Return the certificate storage of the configured CA. Each CA has its own directory, so that
    certificates from a staging CA are never served in production.
    """
    url = URL(settings.acme_directory)
    authority = url.host or "" if url.is_default_port() else f"{url.host}-{url.port}"
    base = Path(settings.acme_folder) if settings.acme_folder else get_state_folder() / "certificates"
    return CertificateStorage(base / ("local" if settings.tls_local else authority))


def create_challenge_reader(settings: GlobalOptions) -> Callable[[str], bytes | None]:
    """Return a function that looks up an HTTP-01 challenge response by its token."""
    return partial(get_certificate_storage(settings).read_challenge, ChallengeType.HTTP)


def is_automatic(settings: GlobalOptions) -> bool:
    return bool(settings.acme_email) or settings.tls_local


def get_ip_subject(settings: GlobalOptions) -> str:
    """Return the comma-separated IP addresses that share one automatic certificate, or an empty string if
    there are none. They come from `--acme-host` and, with `--tls-local`, from loopback and `--host`.
    """
    local_hosts = ("127.0.0.1", "::1", settings.host) if settings.tls_local else ()
    addresses = {
        ip_address(host.strip("[]").partition("%")[0])
        for host in (*local_hosts, *settings.acme_host)
        if is_ip_address(host)
    }
    return ",".join(sorted(str(address) for address in addresses if not address.is_unspecified))
