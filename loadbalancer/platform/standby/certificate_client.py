"""The standby's end of the connection over which certificates are shared."""

import asyncio
from collections.abc import Callable, Collection, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from typing import TypeVar

import aiohttp
import structlog

from loadbalancer.api.advice import cite_page
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.state.leader_lock import LockHolder
from loadbalancer.platform.certificates.replication import SUBJECT_PATTERN, StorageReplicator
from loadbalancer.platform.standby.certificate_messages import (
    CERTIFICATES_PATH,
    MESSAGE_TIMEOUT_SECONDS,
    CertificateMessage,
    CertificateReport,
    CertificateUpdate,
    ChallengeResponse,
    Greeting,
    MessageCipher,
)
from loadbalancer.platform.standby.messages import KEY_HEADER
from loadbalancer.platform.standby.rotation_client import CONNECT_TIMEOUT_SECONDS, LeaderSocket
from loadbalancer.proxy.tls.storage import CertificateStorageError
from loadbalancer.workers.messages import MAX_MESSAGE_BYTES

RECONNECT_SECONDS = 0.5

WARNING_DELAY_SECONDS = 10.0
"""How long the leader must be unreachable before that is logged. Every failover breaks the connection."""

ISOLATION_SECONDS = 300.0
"""How long the leader must be unreachable before a standby orders certificates itself. Otherwise a lasting
network failure would let them expire.
"""

M = TypeVar("M", bound=CertificateMessage)

log = structlog.get_logger(__name__)


class CertificateClient:
    """Copies the certificates and challenge responses of one leader.

    Args:
        list_subjects: Returns the subjects for which this load balancer needs a certificate.
        on_ready: Called whenever there is nothing more to copy.
    """

    def __init__(
        self,
        replicator: StorageReplicator,
        leader: LockHolder,
        list_subjects: Callable[[], Collection[str]],
        on_ready: Callable[[], None],
    ) -> None:
        self._replicator = replicator
        self._storage = replicator.storage
        self._leader = leader
        self._list_subjects = list_subjects
        self._on_ready = on_ready
        self._clock = asyncio.get_running_loop().time
        self._updated_at = self._clock()
        self._has_warned = False
        self._storage_error = ""
        self._challenges: dict[ChallengeResponse, ExitStack] = {}
        """The published challenge responses. Closing a stack withdraws its response."""
        self.is_independent = False
        """Whether this load balancer must order its own certificates, because the leader provides none."""

    async def run(self) -> None:
        """Follow the leader until cancelled, or until it is clear that it shares no certificates."""
        if not self._leader.encryption_key:
            self._become_independent("it has no automatic HTTPS")
            return
        while True:
            try:
                authority = await self._connect()
            except (aiohttp.ClientError, OSError, ValueError) as error:
                self._handle_failure(str(error))
            else:
                self._become_independent(f"it uses another CA ({authority})")
                return
            await asyncio.sleep(RECONNECT_SECONDS)

    def _handle_failure(self, reason: str) -> None:
        seconds = self._clock() - self._updated_at
        if seconds >= WARNING_DELAY_SECONDS and not self._has_warned:
            self._has_warned = True
            log.warning(
                "cannot share certificates",
                code=LogCode.CERTIFICATE_SYNC_FAILED,
                peer=self._leader.address,
                reason=reason or "the leader did not respond",
            )
        if seconds >= ISOLATION_SECONDS and not self.is_independent:
            self._become_independent(f"it has been unreachable for {ISOLATION_SECONDS:g} s")

    def _become_independent(self, reason: str) -> None:
        self.is_independent = True
        self._on_ready()
        log.warning(
            "ordering certificates without the leader",
            code=LogCode.CERTIFICATES_NOT_SHARED,
            active=str(self._leader),
            reason=f"the leader shares no certificates: {reason}",
            remedy="see " + cite_page("docs/reference/https.md#several-load-balancers"),
        )

    async def _connect(self) -> str:
        """Apply updates until the connection fails. If the leader uses another CA, return its name."""
        cipher = MessageCipher(self._leader.encryption_key)
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_SECONDS)
        # The session closes before the socket, whose closing handshake would wait for a frozen leader.
        async with AsyncExitStack() as stack, aiohttp.ClientSession(timeout=timeout) as session:
            async with asyncio.timeout(MESSAGE_TIMEOUT_SECONDS):
                socket = await session.ws_connect(
                    f"http://{self._leader.address}{CERTIFICATES_PATH}",
                    headers={KEY_HEADER: self._leader.key},
                    max_msg_size=MAX_MESSAGE_BYTES,
                )
            stack.push_async_callback(socket.close)

            greeting = await _receive(socket, cipher, Greeting)
            if greeting.authority != self._storage.path.name:
                return greeting.authority

            shares_directory = self._storage.has_marker(greeting.marker)
            stack.callback(self._publish_challenges, [])
            requested: list[str] = []

            while True:
                subjects = [*filter(SUBJECT_PATTERN.fullmatch, self._list_subjects())]
                if shares_directory:
                    report = CertificateReport(subjects=subjects, shares_directory=True)
                else:
                    report = await asyncio.to_thread(self._build_report, subjects, requested)

                await socket.send_bytes(cipher.encrypt(report))
                update = await _receive(socket, cipher, CertificateUpdate)
                await self._apply(update)
                requested = update.requested

    def _build_report(self, subjects: list[str], requested: list[str]) -> CertificateReport:
        records = self._replicator.read_records()
        return CertificateReport(
            subjects=subjects,
            digests={name: record.digest for name, record in records.items()},
            records={name: records[name] for name in requested if name in records},
            keys=self._replicator.read_keys(),
        )

    async def _apply(self, update: CertificateUpdate) -> None:
        self._updated_at = self._clock()
        self._has_warned = False
        self.is_independent = False
        with self._log_storage_error():
            self._publish_challenges(update.challenges)
            await asyncio.to_thread(self._store, update)
        if self._storage_error or not (update.requested or update.records):
            self._on_ready()

    def _store(self, update: CertificateUpdate) -> None:
        self._replicator.replace_keys(update.keys)
        for name, record in update.records.items():
            self._replicator.replace_record(name, record)

    def _publish_challenges(self, responses: list[ChallengeResponse]) -> None:
        for response in self._challenges.keys() - responses:
            self._challenges.pop(response).close()
        for response in responses:
            if response not in self._challenges:
                stack = ExitStack()
                stack.enter_context(
                    self._storage.publish_challenge(response.challenge, response.name, response.data)
                )
                self._challenges[response] = stack

    @contextmanager
    def _log_storage_error(self) -> Iterator[None]:
        try:
            yield
        except CertificateStorageError as error:
            if str(error) != self._storage_error:
                log.error(
                    "cannot store certificates", code=LogCode.CERTIFICATE_STORAGE_FAILED, reason=str(error)
                )
            self._storage_error = str(error)
        else:
            self._storage_error = ""


async def _receive(socket: LeaderSocket, cipher: MessageCipher, kind: type[M]) -> M:
    async with asyncio.timeout(MESSAGE_TIMEOUT_SECONDS):
        message = await socket.receive()
    if message.type is not aiohttp.WSMsgType.BINARY:
        raise ConnectionError("the leader closed the connection")
    return cipher.decrypt(kind, message.data)
