"""Keeps a live site on its old hosts until the new ones have certificates.

A new version's hosts are published only at its switch. If the CA then issued nothing, the site would have
lost its old hosts for names at which every handshake fails. So a deployment obtains the certificates first.

A site that no client can reach has nothing to lose, and is deployed without them. People often point their
DNS at the server only afterwards.
"""

from collections.abc import Callable, Collection

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.problems import Problem
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.errors import BackendError, BadRequestError
from loadbalancer.platform.certificates.manager import CertificateManager


def is_reachable(
    settings: RequestSettings, server_hosts: Collection[str], is_trusted: Callable[[str], bool]
) -> bool:
    """Return whether clients can reach a version over HTTPS.

    Args:
        server_hosts: The values of `acme-host`, at which a service without hosts of its own is reached.
    """
    # Below a path, a service without hosts also gets requests for the hosts of other services.
    if not settings.hosts and any(path for _, path in settings.routes):
        return True
    return any(map(is_trusted, settings.hosts or server_hosts))


class NewHostCheck:
    """Obtains the certificates that a new version needs. Without ACME, it finds nothing to do."""

    def __init__(
        self, server: GlobalOptions | None = None, certificates: CertificateManager | None = None
    ) -> None:
        self._server = server
        self._certificates = certificates or CertificateManager()

    def list_missing(self, current: RequestSettings, new: RequestSettings) -> list[str]:
        """Return the hosts whose certificates must exist before `new` replaces `current`.

        Raises:
            BadRequestError: A live site would be left without any host.
        """
        server = self._server
        if server is None or not server.acme_email or set(new.hosts) == set(current.hosts):
            return []

        is_trusted = self._certificates.is_trusted
        if not is_reachable(current, server.acme_host, is_trusted):
            return []

        # A certificate from a file also serves the hosts that it does not cover.
        if not (new.hosts or server.tls_cert or is_reachable(new, server.acme_host, is_trusted)):
            raise BadRequestError(
                "the server uses HTTPS, and a service without a host gets no certificate; keep `host`",
                code=ErrorCode.MISSING_OPTION,
            )
        return [host for host in new.hosts if host not in current.hosts and not is_trusted(host)]

    async def obtain(self, hosts: Collection[str]) -> None:
        """Order the certificates of `hosts`, or raise `BackendError` with the CA's reason."""
        # A change at startup begins before the ports serve, and the CA could not validate anything yet.
        await self._certificates.has_started.wait()

        if failures := await self._certificates.obtain(hosts):
            problems = {name: Problem(reason) for name, reason in failures.items()}
            reasons = "; ".join(
                f"{name} got no certificate: {problem.summary.rstrip('.')}"
                for name, problem in problems.items()
            )
            remedies = dict.fromkeys(remedy for problem in problems.values() for remedy in problem.remedies)
            raise BackendError(
                Problem(f"{reasons}. The service keeps its hosts", *remedies),
                code=ErrorCode.DEPLOYMENT_FAILED,
            )
