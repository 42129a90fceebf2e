"""Builds the TLS components from the settings. Imports are deferred, so that a load balancer without HTTPS
loads neither `cryptography` nor `acme`.
"""

import shlex
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import cache, partial
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

import structlog
from yarl import URL

from loadbalancer.config.global_options import GlobalOptions
from loadbalancer.config.settings import get_state_folder
from loadbalancer.log_codes import LogCode
from loadbalancer.net.hostnames import covers_host, is_ip_address, normalize_hostname
from loadbalancer.tls.context import CertificateError, CertificateSelector, KeyPair
from loadbalancer.tls.dns_hook import DnsHook
from loadbalancer.tls.manager import CertificateManager
from loadbalancer.tls.manual_certificates import ManualCertificates
from loadbalancer.tls.peers import CertificatePeers
from loadbalancer.tls.schedule import ChallengeType, split_subject
from loadbalancer.tls.storage import CertificateStorage
from loadbalancer.util.clock_and_random import new_rng, wall_time
from loadbalancer.util.tasks import BackgroundTasks, run_supervised

if TYPE_CHECKING:
    from loadbalancer.tls.renewal import CertificateIssuer
    from loadbalancer.tls.sni import SniSelector

HostsProvider = Callable[[], Collection[str]]
"""A function that returns the hostnames that the load balancer currently serves."""

log = structlog.get_logger(__name__)


@asynccontextmanager
async def open_certificate_manager(
    settings: GlobalOptions, hosts: HostsProvider
) -> AsyncIterator[CertificateManager]:
    """Yield the control plane's certificate manager. No certificate is ordered until `run_renewal` is
    entered.

    Raises:
        CertificateError: No `--tls-cert` certificate is usable, and neither ACME nor the local CA is enabled.
    """
    if not settings.uses_https:
        yield CertificateManager()
        return
    manual = ManualCertificates(settings)
    manual.warn_about_http3()
    if not _is_automatic(settings):
        if not manual.pairs:
            raise CertificateError("; ".join(manual.errors.values()))
        yield CertificateManager(create_selector(settings, manual.pairs), manual)
        return
    from loadbalancer.tls.cache import CertificateCache
    from loadbalancer.tls.renewal import CertificateRenewer
    from loadbalancer.tls.sni import SniSelector

    certificate_cache, tasks = CertificateCache(get_certificate_storage(settings)), BackgroundTasks()
    selector = SniSelector(manual.pairs, certificate_cache, _get_ip_subject(settings))
    dns_hook = _create_dns_hook(settings, certificate_cache.storage)
    requested_hosts: list[str] = []
    renewer: CertificateRenewer = CertificateRenewer(
        create_subject_provider(settings, lambda: dict.fromkeys((*hosts(), *requested_hosts)), selector),
        certificate_cache,
        lambda: _create_issuer(settings, certificate_cache.storage, dns_hook, renewer.peers),
        wall_time,
        new_rng(),
        tasks,
        source="local" if settings.tls_local else "acme",
        dns_hook=dns_hook,
    )
    try:
        yield CertificateManager(selector, manual, renewer, requested_hosts=requested_hosts)
    finally:
        await tasks.cancel()


@asynccontextmanager
async def run_renewal(settings: GlobalOptions, certificates: CertificateManager) -> AsyncIterator[None]:
    """Renew and reload certificates for the duration of a `with` block."""
    if certificates.selector is None:
        yield
        return
    if settings.tls_local:
        from loadbalancer.tls.local_ca import ROOT_CERT_FILE

        await certificates.wait_for_orders()  # Local issuance is fast, so finish it before the first client.
        log.info(
            "using the local CA",
            code=LogCode.LOCAL_CA_ENABLED,
            root=str(get_certificate_storage(settings).path / ROOT_CERT_FILE),
            remedy="clients must trust this root certificate; see docs/guides/https.md#local-development",
        )
    async with run_supervised(certificates.run, "certificates"), watch_certificates(certificates.selector):
        yield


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
    if not _is_automatic(settings) and len(settings.tls_cert) == 1:
        return CertificateSelector(pairs)
    from loadbalancer.tls.cache import CertificateCache
    from loadbalancer.tls.sni import SniSelector

    certificate_cache = (
        CertificateCache(get_certificate_storage(settings)) if _is_automatic(settings) else None
    )
    return SniSelector(pairs, certificate_cache, _get_ip_subject(settings))


def create_subject_provider(
    settings: GlobalOptions, hosts: HostsProvider, selector: "SniSelector"
) -> Callable[[], list[str]]:
    """Return a function that lists the subjects for which certificates must be ordered.

    The list omits hosts that a `--tls-cert` certificate covers, and service hosts that a listed wildcard
    covers. It also omits service hosts that the CA cannot validate, with one warning for each that no other
    certificate covers: IP addresses, and wildcards if there is no DNS hook.
    """
    addresses = _get_ip_subject(settings)
    fixed_subjects = [
        subject for subject in ("localhost" if settings.tls_local else "", addresses) if subject
    ]

    @cache
    def is_subject(host: str) -> bool:
        try:
            if normalize_hostname(host) == host and (settings.acme_dns_command or not host.startswith("*.")):
                return True
        except ValueError:
            pass
        if host not in split_subject(addresses) and not selector.has_manual_certificate(host):
            log.warning(
                "no certificate for this host",
                code=LogCode.HOST_WITHOUT_CERTIFICATE,
                host=host,
                reason="service hosts get an automatic certificate only if they are hostnames, or wildcards "
                "with --acme-dns-command",
                remedy="pass an IP address with --acme-host, or provide a certificate with --tls-cert and "
                "--tls-key",
            )
        return False

    def list_subjects() -> list[str]:
        subjects = [
            subject
            for subject in (*fixed_subjects, *filter(is_subject, hosts()))
            if not selector.has_manual_certificate(subject)
        ]
        wildcards = {subject for subject in subjects if subject.startswith("*.")}
        requested = {*wildcards, *settings.acme_host}
        return [
            subject for subject in subjects if subject in requested or not covers_host(wildcards, subject)
        ]

    return list_subjects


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


def _is_automatic(settings: GlobalOptions) -> bool:
    return bool(settings.acme_email) or settings.tls_local


def _get_ip_subject(settings: GlobalOptions) -> str:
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


def _create_dns_hook(settings: GlobalOptions, storage: CertificateStorage) -> DnsHook | None:
    if not settings.acme_dns_command:
        return None
    return DnsHook(shlex.split(settings.acme_dns_command), settings.acme_dns_timeout, storage)


def _create_issuer(
    settings: GlobalOptions, storage: CertificateStorage, dns_hook: DnsHook | None, peers: CertificatePeers
) -> "CertificateIssuer":
    if settings.tls_local:
        from loadbalancer.tls.local_ca import LocalCA

        return LocalCA(storage, wall_time)
    from loadbalancer.tls.acme_client import AcmeClient

    @contextmanager
    def publish_challenge(challenge: ChallengeType, name: str, data: bytes) -> Iterator[None]:
        with storage.publish_challenge(challenge, name, data), peers.publish_challenge(challenge, name, data):
            yield

    return AcmeClient(
        directory=settings.acme_directory,
        email=settings.acme_email,
        root=settings.acme_root,
        account_key=storage.ensure_account_key,
        publish_challenge=publish_challenge,
        clock=wall_time,
        has_http_port=settings.http_port > 0,
        profile=settings.acme_profile,
        present_dns_record=dns_hook.present if dns_hook is not None else None,
    )
