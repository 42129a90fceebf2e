"""Shares automatic certificates among the load balancers of a fleet, which need no common file system.

Only the leader orders. Before the CA validates a challenge, the leader gives the response to every standby,
because the CA may reach any of them. Each load balancer stores what it receives in its own directory, where
its proxy processes find it, and from which it orders if it becomes the leader.
`platform.certificates.replication` has the merge rules.

This module imports `cryptography`, so it is imported only if certificates are automatic.
"""

import asyncio
import math
from collections.abc import Collection
from contextlib import AbstractContextManager

from loadbalancer.backends.docker.state.leader_lock import LockHolder
from loadbalancer.platform.certificates.peers import CertificatePeers
from loadbalancer.platform.certificates.renewal import CertificateRenewer
from loadbalancer.platform.certificates.replication import StorageReplicator
from loadbalancer.platform.standby.admin_proxy import LeaderLocator
from loadbalancer.platform.standby.certificate_client import CertificateClient
from loadbalancer.platform.standby.certificate_messages import ChallengeResponse
from loadbalancer.platform.standby.certificate_server import CertificateServer
from loadbalancer.platform.standby.election import ElectionRole, LeaderElection
from loadbalancer.platform.standby.peer_server import PeerServer
from loadbalancer.proxy.tls.certificate import ChallengeType
from loadbalancer.util.clock_and_random import wall_time
from loadbalancer.util.tasks import SupervisedTask
from loadbalancer.util.waiting import wait_for_first

ORDER_DELAY_SECONDS = 5.0
"""How long a new leader waits before it orders. The standbys connect meanwhile, and give it the certificates
that it lacks.
"""

FIRST_COPY_TIMEOUT_SECONDS = 10.0
"""How long a new standby waits for the leader's certificates before it serves clients."""


class CertificateSharing(CertificatePeers):
    """Runs the server or the client, as this load balancer's role demands. The caller must close it.

    Args:
        identity: This load balancer's entry in the leader lock.
        leader: Signals each change of leadership.
        expects_standbys: Whether `ORDER_DELAY_SECONDS` applies.
    """

    def __init__(
        self,
        renewer: CertificateRenewer,
        identity: LockHolder,
        election: LeaderElection,
        leader: LeaderLocator[LockHolder],
        *,
        expects_standbys: bool,
    ) -> None:
        self._renewer = renewer
        self._election = election
        self._leader = leader
        self._order_delay = ORDER_DELAY_SECONDS if expects_standbys else 0.0
        self._clock = asyncio.get_running_loop().time
        self._replicator = StorageReplicator(renewer.storage, wall_time)
        self._server = CertificateServer(self._replicator, identity, self._is_leader)
        self._client: CertificateClient | None = None
        self._leader_since = math.inf
        self._ready = asyncio.Event()
        self._task = SupervisedTask(self._follow_role, "certificate sharing")

    def register(self, server: PeerServer) -> None:
        self._server.register(server)

    def start(self) -> None:
        self._renewer.peers = self
        self._task.start()

    async def wait_until_ready(self) -> None:
        """On a standby, wait for the leader's certificates, without which every handshake would fail."""
        await wait_for_first(work=self._ready.wait(), timeout=FIRST_COPY_TIMEOUT_SECONDS)

    async def close(self) -> None:
        """Disconnect. The renewer orders nothing more, because another process may be the leader by now."""
        await self._task.stop()

    def may_order(self) -> bool:
        if self._client is not None:
            return self._client.is_independent
        return self._clock() >= self._leader_since + self._order_delay and not self._server.is_merging

    def list_subjects(self) -> Collection[str]:
        return self._server.list_subjects()

    def notify_change(self) -> None:
        self._server.notify_change()

    def publish_challenge(
        self, challenge: ChallengeType, name: str, data: bytes
    ) -> AbstractContextManager[None]:
        return self._server.publish_challenge(ChallengeResponse(challenge=challenge, name=name, data=data))

    def _is_leader(self) -> bool:
        return self._leader_since < math.inf

    async def _follow_role(self) -> None:
        while True:
            if self._election.role is ElectionRole.ACTIVE:
                await self._lead()
            elif (holder := self._leader.remote_leader) is not None:
                await self._follow(holder)
            else:
                await wait_for_first(self._leader.takeover)

    async def _lead(self) -> None:
        self._leader_since = self._clock()
        self._ready.set()
        try:
            while self._election.role is ElectionRole.ACTIVE:
                await wait_for_first(self._leader.takeover)
        finally:
            self._leader_since = math.inf
            self._server.disconnect_all()

    async def _follow(self, holder: LockHolder) -> None:
        takeover = self._leader.takeover
        self._client = CertificateClient(
            self._replicator, holder, self._renewer.list_own_subjects, self._ready.set
        )
        try:
            await wait_for_first(takeover, work=self._client.run())
            await wait_for_first(takeover)
        finally:
            self._client = None
