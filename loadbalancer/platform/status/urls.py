"""The URLs at which a service can be reached, and the certificates that it needs for them. No I/O."""

from collections.abc import Sequence
from contextlib import suppress
from urllib.parse import urlsplit

from loadbalancer.config.services import ServiceSettings, format_route
from loadbalancer.net.hostnames import covers_host
from loadbalancer.platform.certificates import status
from loadbalancer.platform.certificates.status import CertificateState
from loadbalancer.platform.status.diagnosis import ServiceStatus
from loadbalancer.platform.status.summary import Severity, rank_severity
from loadbalancer.util.urls import ANY_HOST, WILDCARD_ADDRESSES, format_url


def get_effective_status(state: ServiceStatus, certificate: CertificateState | None) -> ServiceStatus:
    """Return the service's status, downgraded if clients would reject its certificate."""
    if certificate is None or state.is_outage:
        return state
    if get_certificate_severity(certificate) is Severity.BAD:
        return ServiceStatus.FAILING

    is_serving = state in (ServiceStatus.SERVING, ServiceStatus.ASLEEP)
    if is_serving and certificate.state is status.CertificateStatus.ORDERING:
        return ServiceStatus.STARTING
    return state


def format_routes(service: ServiceSettings) -> list[str]:
    """Return each route of a service as `HOST/PATH`, with `*` for any host."""
    return [format_route(route) for route in service.routes]


def list_urls(
    service: ServiceSettings,
    admin_authority: str,
    services: Sequence[ServiceSettings] = (),
    certificates: Sequence[CertificateState] = (),
) -> tuple[str, ...]:
    """Return the URL of each route of a service. There is none if clients cannot reach it.

    Args:
        admin_authority: The `Host` of the admin request. If the admin API shares the visitors' port, it gives
            the server's name and port as they appear from outside, for example from outside a container.
        services: All services.
        certificates: All certificates.
    """
    settings = service.settings
    server = ANY_HOST if settings.host in WILDCARD_ADDRESSES else settings.host
    port: int | None = settings.port
    if not settings.admin_listen:
        with suppress(ValueError):
            authority = urlsplit(f"//{admin_authority}")
            port = authority.port
            server = authority.hostname or server
    scheme = "https" if settings.uses_https else "http"

    # The server's own name has no certificate, unless it is among the hosts for which the CA issues one.
    routes = service.routes
    if not service.hosts and settings.acme_email and not settings.tls_cert:
        taken = {route for other in services for route in other.routes}
        hosts = [
            host
            for certificate in certificates
            if certificate.state not in status.REJECTED_STATUSES or uses_certificate(service, certificate)
            for host in certificate.hosts
        ]
        routes = [(host, path) for _, path in routes for host in hosts if (host, path) not in taken]
    return tuple(format_url(scheme, host or server, port, path) for host, path in routes)


def find_worst_certificate(
    service: ServiceSettings, certificates: Sequence[CertificateState]
) -> CertificateState | None:
    """Return the service's certificate with the most severe problem, or the one that expires first among
    equals. Return None if the service needs no certificate of its own.
    """
    if service.settings.uses_https and (
        uncovered := status.list_uncovered_hosts(service.hosts, certificates)
    ):
        return status.describe_uncovered_hosts(uncovered)

    used = [state for state in certificates if uses_certificate(service, state)]
    return min(used, key=_rank_certificate, default=None)


def _rank_certificate(certificate: CertificateState) -> tuple[bool, bool, int, str]:
    """Return a key that sorts the worst first. Clients also reject a host whose order is still under way."""
    severity = get_certificate_severity(certificate)
    is_ordering = certificate.state is status.CertificateStatus.ORDERING
    return severity is not Severity.BAD, not is_ordering, rank_severity(severity), certificate.ends or ""


def uses_certificate(service: ServiceSettings, certificate: CertificateState) -> bool:
    if service.hosts:
        return any(covers_host(certificate.hosts, host) for host in service.hosts)
    if certificate.source != "acme":
        return True

    # The other certificates from the CA belong to other services, whose problems are not this one's.
    own_hosts = (*service.settings.acme_host, *service.settings.redirect_host)
    return any(covers_host(certificate.hosts, host.strip("[]")) for host in own_hosts)


def get_certificate_severity(certificate: CertificateState) -> Severity:
    if certificate.state in (status.CertificateStatus.EXPIRED, status.CertificateStatus.MISSING):
        return Severity.BAD
    return Severity.WARN if certificate.trouble else Severity.GOOD
