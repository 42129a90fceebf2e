"""The leader's end of the connections over which certificates are shared."""

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

import structlog
from hypercorn.typing import ASGIReceiveCallable, ASGISendCallable, WebsocketScope

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.state.leader_lock import LockHolder
from loadbalancer.platform.certificates.replication import StorageReplicator
from loadbalancer.platform.standby.certificate_messages import (
    CERTIFICATES_PATH,
    MAX_RECORDS_PER_MESSAGE,
    MESSAGE_TIMEOUT_SECONDS,
    SYNC_INTERVAL_SECONDS,
    CertificateMessage,
    CertificateReport,
    CertificateUpdate,
    ChallengeResponse,
    Greeting,
    MessageCipher,
)
from loadbalancer.platform.standby.peer_server import PeerServer
from loadbalancer.proxy.tls.storage import CertificateStorageError
from loadbalancer.util.waiting import WakeupEvent, wait_for_first

CHALLENGE_TIMEOUT_SECONDS = 5.0
"""How long an order waits for all standbys to confirm a challenge response. A standby that takes longer is
probably not serving either, so the order goes on.
"""

WARNING_INTERVAL_SECONDS = 60.0
"""The minimum interval between warnings, because a standby reconnects at once after each failure."""

log = structlog.get_logger(__name__)


@dataclass(eq=False, slots=True)
class _Standby:
    """What the leader knows about one connected standby.

    Args:
        report: Its last report.
        compared: The digest of each of its records that the leader has compared with its own.
        confirmed_version: The last `CertificateServer._version` that it has stored.
        is_merged: Whether the leader has seen all the records with which the standby connected.
    """

    address: str
    report: CertificateReport
    compared: dict[str, str] = field(default_factory=dict)
    confirmed_version: int = -1
    is_merged: bool = False


class _StandbyDisconnectedError(Exception):
    pass


class CertificateServer:
    """Keeps the storage directories of all connected standbys equal to the leader's.

    Args:
        identity: This load balancer's entry in the leader lock.
        is_leader: Returns whether this load balancer is the leader.
    """

    def __init__(
        self, replicator: StorageReplicator, identity: LockHolder, is_leader: Callable[[], bool]
    ) -> None:
        self._replicator = replicator
        self._cipher = MessageCipher(identity.encryption_key)
        self._is_leader = is_leader
        self._loop = asyncio.get_running_loop()
        self._standbys: list[_Standby] = []
        self._challenges: list[ChallengeResponse] = []
        self._version = 0
        """Counts the changes that the standbys must receive."""
        self._changed = WakeupEvent()
        self._confirmed = WakeupEvent()
        self._disconnect = WakeupEvent()
        self._warned_at = -math.inf

    @property
    def is_merging(self) -> bool:
        """Whether a standby that has just connected may still have a certificate that the leader lacks."""
        return not all(standby.is_merged for standby in self._standbys)

    def list_subjects(self) -> list[str]:
        return [subject for standby in self._standbys for subject in standby.report.subjects]

    def notify_change(self) -> None:
        self._version += 1
        self._changed.interrupt()

    def disconnect_all(self) -> None:
        self._disconnect.interrupt()

    @contextmanager
    def publish_challenge(self, response: ChallengeResponse) -> Iterator[None]:
        """See `CertificatePeers.publish_challenge`."""
        try:
            asyncio.run_coroutine_threadsafe(self._add_challenge(response), self._loop).result()
            yield
        finally:
            with suppress(RuntimeError):  # The thread of an order can outlive the event loop.
                self._loop.call_soon_threadsafe(self._remove_challenge, response)

    def register(self, server: PeerServer) -> None:
        server.add_endpoint(CERTIFICATES_PATH, self._serve_standby, self._is_leader)

    async def _serve_standby(
        self, scope: WebsocketScope, receive: ASGIReceiveCallable, send: ASGISendCallable
    ) -> None:
        disconnect = self._disconnect.future
        address = scope["client"][0] if scope["client"] else "unknown"
        try:
            await wait_for_first(disconnect, work=self._run_session(address, receive, send))
        except _StandbyDisconnectedError:
            return
        except (TimeoutError, ValueError, CertificateStorageError) as error:
            self._log_failure(address, str(error) or "the standby stopped responding")
        await send({"type": "websocket.close", "code": 1001, "reason": ""})

    async def _add_challenge(self, response: ChallengeResponse) -> None:
        self._challenges.append(response)
        self.notify_change()
        version = self._version
        deadline = self._loop.time() + CHALLENGE_TIMEOUT_SECONDS
        while late := [standby for standby in self._standbys if standby.confirmed_version < version]:
            if self._loop.time() >= deadline:
                for standby in late:
                    self._log_failure(
                        standby.address, "the standby did not confirm a challenge response in time"
                    )
                return
            await wait_for_first(self._confirmed.future, timeout=deadline - self._loop.time())

    def _remove_challenge(self, response: ChallengeResponse) -> None:
        self._challenges = [other for other in self._challenges if other is not response]
        self.notify_change()

    async def _run_session(self, address: str, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
        storage = self._replicator.storage
        with storage.create_marker() as marker:
            greeting = Greeting(authority=storage.path.name, marker=marker)
            standby = _Standby(address, await self._exchange(greeting, receive, send))
        self._standbys.append(standby)
        try:
            # Keys are adopted only now, so that the user can delete one to have it replaced.
            await asyncio.to_thread(self._replicator.adopt_keys, standby.report.keys)
            await self._send_updates(standby, receive, send)
        finally:
            self._standbys.remove(standby)
            self._confirmed.interrupt()

    async def _send_updates(
        self, standby: _Standby, receive: ASGIReceiveCallable, send: ASGISendCallable
    ) -> None:
        previous = CertificateUpdate(requested=[])
        while True:
            version = self._version
            update = await asyncio.to_thread(self._build_update, standby, list(self._challenges))
            standby.report = await self._exchange(update, receive, send)
            standby.confirmed_version = version
            self._confirmed.interrupt()

            if await asyncio.to_thread(self._adopt_records, standby):
                self.notify_change()

            # An update repeats itself while a subject is locked or the standby cannot write.
            is_idle = update == previous or not (update.requested or update.records)
            standby.is_merged |= is_idle or not update.requested
            previous = update
            if is_idle and version == self._version:
                await wait_for_first(self._changed.future, timeout=SYNC_INTERVAL_SECONDS)

    async def _exchange(
        self, message: CertificateMessage, receive: ASGIReceiveCallable, send: ASGISendCallable
    ) -> CertificateReport:
        async with asyncio.timeout(MESSAGE_TIMEOUT_SECONDS):
            await send({"type": "websocket.send", "bytes": self._cipher.encrypt(message), "text": None})
            event = await receive()
        if event["type"] != "websocket.receive":
            raise _StandbyDisconnectedError
        return self._cipher.decrypt(CertificateReport, bytes(event["bytes"] or b""))

    def _build_update(self, standby: _Standby, challenges: list[ChallengeResponse]) -> CertificateUpdate:
        if standby.report.shares_directory:
            return CertificateUpdate(requested=[])

        theirs = standby.report.digests
        records = self._replicator.read_records()
        differing = []
        for name, record in records.items():
            if record.digest == theirs.get(name):
                standby.compared[name] = theirs[name]
            else:
                differing.append(name)

        unknown = {name for name, digest in theirs.items() if digest != standby.compared.get(name)}
        outdated = [name for name in differing if name not in unknown]
        return CertificateUpdate(
            requested=sorted(unknown)[:MAX_RECORDS_PER_MESSAGE],
            records={name: records[name] for name in outdated[:MAX_RECORDS_PER_MESSAGE]},
            keys=self._replicator.read_keys(),
            challenges=challenges,
        )

    def _adopt_records(self, standby: _Standby) -> bool:
        """Adopt the better records in a standby's report. Return whether any could be compared."""
        has_compared = False
        for name, record in standby.report.records.items():
            if self._replicator.adopt_record(name, record):
                standby.compared[name] = standby.report.digests.get(name, "")
                has_compared = True
        return has_compared

    def _log_failure(self, address: str, reason: str) -> None:
        if self._loop.time() >= self._warned_at + WARNING_INTERVAL_SECONDS:
            self._warned_at = self._loop.time()
            log.warning(
                "cannot share certificates", code=LogCode.CERTIFICATE_SYNC_FAILED, peer=address, reason=reason
            )
