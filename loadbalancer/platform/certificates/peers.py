"""What certificate renewal needs to know about the other load balancers of the fleet."""

from collections.abc import Collection
from contextlib import AbstractContextManager, nullcontext

from loadbalancer.proxy.tls.certificate import ChallengeType


class CertificatePeers:
    """The load balancers that serve the same certificates. This base class stands for none, and
    `platform.standby.certificates` extends it.
    """

    def may_order(self) -> bool:
        """Return whether this load balancer is the one that orders certificates now."""
        return True

    def list_subjects(self) -> Collection[str]:
        """Return the subjects for which the peers need a certificate."""
        return ()

    def notify_change(self) -> None:
        """Tell the peers that a stored certificate or order history may have changed."""

    def publish_challenge(
        self, challenge: ChallengeType, name: str, data: bytes
    ) -> AbstractContextManager[None]:
        """Have the peers answer an ACME challenge for the duration of a `with` block. Entering the block
        waits for them, so the caller must not run on the event loop.
        """
        del challenge, name, data
        return nullcontext()
