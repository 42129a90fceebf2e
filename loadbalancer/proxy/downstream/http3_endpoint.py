"""The HTTP/3 endpoint, which routes UDP datagrams to QUIC connections and admits new connections.

Source addresses can be spoofed. Until a client has proved that it owns its address, it receives at most three
times the bytes that it sent (aioquic enforces this). It also does not count toward the server's connection
limits.
"""

import hmac
from collections import OrderedDict
from contextlib import suppress
from functools import partial

import structlog
from aioquic import tls
from aioquic.buffer import Buffer
from aioquic.quic import packet
from aioquic.quic.retry import QuicRetryTokenHandler

from loadbalancer.api.log_codes import LogCode
from loadbalancer.net.udp import CONNECTION_ID_BYTES, Datagram, NetworkPath, UdpPort, parse_connection_id
from loadbalancer.proxy.core.context import ProxyContext
from loadbalancer.proxy.downstream.http3 import Http3DownstreamConnection
from loadbalancer.proxy.http2.flood_protection import FloodBudget, FloodKind
from loadbalancer.proxy.http2.frames import Http2ConnectionError
from loadbalancer.proxy.http3.quic import (
    QuicServerConnection,
    disable_early_data,
    encode_connection_refused,
    make_quic_config,
)
from loadbalancer.proxy.message.peer import DownstreamPeer
from loadbalancer.proxy.message.trusted_proxies import normalize_ip
from loadbalancer.proxy.tls.context import CertificateSelector, TlsServerContext
from loadbalancer.telemetry.throttled_log import ThrottledLog
from loadbalancer.util.clock_and_random import new_token, precise_time

RETRY_THRESHOLD, MAX_HANDSHAKES = 64, 512
"""With `RETRY_THRESHOLD` handshakes in progress, new clients must first validate their address with a QUIC
Retry. With `MAX_HANDSHAKES` in progress, new clients are rejected.
"""

MAX_CONNECTIONS = 10_000
"""The maximum number of QUIC connections, and of session tickets, per process. QUIC connections share one
socket, so the file descriptor limit does not restrict them.
"""

log = structlog.get_logger(__name__)


class Http3Endpoint:
    """Serves HTTP/3 on one UDP port for a proxy server.

    Args:
        context: The shared state of the proxy server.
        port: The UDP port. The caller passes its datagrams to `receive`.
        certificate: Selects the certificate for each connection.
        reset_key: The secret from which stateless reset tokens are derived (RFC 9000, section 10.3). All
            proxy processes share it.
        id_prefix: The prefix of all QUIC connection IDs, which identifies this proxy process.
        allows_early_data: Whether GET, HEAD and OPTIONS requests are served before the handshake is complete
            (0-RTT).
    """

    def __init__(
        self,
        context: ProxyContext,
        port: UdpPort,
        certificate: CertificateSelector,
        reset_key: str,
        id_prefix: bytes,
        *,
        allows_early_data: bool = True,
    ) -> None:
        self.context, self.port, self.allows_early_data = context, port, allows_early_data
        self._certificate, self._reset_key, self._id_prefix = certificate, reset_key.encode(), id_prefix
        self._options = make_quic_config(context.limits.idle_timeout)
        self._by_id: dict[bytes, Http3DownstreamConnection] = {}
        self._ids: dict[Http3DownstreamConnection, set[bytes]] = {}
        self.handshakes: set[Http3DownstreamConnection] = set()
        self._unvalidated_budget = FloodBudget()
        self._retry = QuicRetryTokenHandler()
        self._tickets: OrderedDict[tuple[bytes, str, TlsServerContext], tls.SessionTicket] = OrderedDict()
        self._error_log = ThrottledLog(
            log.warning, "HTTP/3 connection failed", code=LogCode.HTTP3_CONNECTION_FAILED, limit=1
        )

    def close(self) -> None:
        """Abort all connections."""
        for connection in tuple(self._ids):
            connection.abort()

    def receive(self, datagrams: list[Datagram]) -> None:
        """Route each datagram to its connection."""
        for data, path in datagrams:
            self._handle_datagram(data, path)

    def _handle_datagram(self, data: bytes, path: NetworkPath) -> None:
        destination_id, now = parse_connection_id(data), precise_time()
        connection = self._by_id.get(destination_id)
        try:
            if connection is None and data[0] & 0x80:
                connection = self._open(data, path, now)
            elif connection is None:
                self._send_stateless_reset(data, path)
            if connection is not None:
                connection.receive(data, path, now)
        except Exception as error:  # aioquic does not anticipate every input from untrusted clients.
            self._error_log.log(reason=repr(error), exc_info=error)
            if connection is not None:
                connection.abort()

    def _send_stateless_reset(self, data: bytes, path: NetworkPath) -> None:
        """Notify the sender that its connection no longer exists (RFC 9000, section 10.3)."""
        # The reset is shorter than the datagram that triggered it, so that two servers cannot loop forever.
        padding = bytes.fromhex(new_token(min(len(data) - 18, 26)))
        token = self._reset_token(parse_connection_id(data))
        self.port.send([(bytes([0x40 | data[0] & 0x3F]) + padding + token, path)])

    def _open(self, data: bytes, path: NetworkPath, now: float) -> Http3DownstreamConnection | None:
        """Open a QUIC connection for a client's first datagram, and return the connection.

        Return None if the datagram is dropped, or is only answered with Version Negotiation, Retry, a
        stateless reset or a refusal.
        """
        if int.from_bytes(data[1:5]) not in self._options.supported_versions:
            self._negotiate_version(data, path)
            return None

        try:
            header = packet.pull_quic_header(Buffer(data=data))
        except ValueError:
            return None
        destination_id, source_id = header.destination_cid, header.source_cid

        if (
            header.packet_type is packet.QuicPacketType.HANDSHAKE
            and len(destination_id) == CONNECTION_ID_BYTES
        ):
            self._send_stateless_reset(data, path)  # Its proxy process exited during the handshake.
        if len(data) < 1200 or not header.version or header.packet_type is not packet.QuicPacketType.INITIAL:
            return None  # See RFC 9000, section 14.1.

        address, token_args = normalize_ip(path[0][0]), {"address": path[0], "now": now}
        if self._should_reject(address):
            reply = encode_connection_refused(header)
        else:
            with suppress(ValueError):  # The token may come from a previous server for this host.
                original_id = self._retry.validate_token(
                    **token_args, destination_cid=destination_id, token=header.token
                )
                return self._connect(destination_id, address, original_id)

            # Without a token, the source address may be forged. Such a handshake saves a round trip, but it
            # starts only while there are few of them.
            with suppress(Http2ConnectionError):
                self._unvalidated_budget.consume(now, FloodKind.HANDSHAKES)
                if len(self.handshakes) < RETRY_THRESHOLD:
                    return self._connect(destination_id, address, None)

            retry_id = self._new_id()  # The client must come back with a token (RFC 9000, section 8.1.2).
            token = self._retry.create_token(
                **token_args,
                original_destination_connection_id=destination_id,
                retry_source_connection_id=retry_id,
            )
            reply = packet.encode_quic_retry(header.version, retry_id, source_id, destination_id, token)

        self.port.send([(reply, path)])
        return None

    def _negotiate_version(self, data: bytes, path: NetworkPath) -> None:
        """Respond to a packet of an unknown QUIC version with the list of supported versions (RFC 9000,
        section 6.1).

        Only the version and the connection IDs are read, because no other field has the same meaning in all
        versions (RFC 8999, section 5.1). Each ID may be up to 255 bytes long. A packet with version 0 is
        itself a Version Negotiation packet and gets no response.
        """
        if len(data) < 1200 or not any(data[1:5]):
            return
        destination_id = parse_connection_id(data)
        source_id = data[7 + len(destination_id) :][: data[6 + len(destination_id)]]
        versions = self._options.supported_versions
        self.port.send([(packet.encode_quic_version_negotiation(destination_id, source_id, versions), path)])

    def _should_reject(self, address: str) -> bool:
        reason = self.context.get_rejection_reason(address)
        if len(self._ids) >= MAX_CONNECTIONS or len(self.handshakes) >= MAX_HANDSHAKES:
            reason = f"too many HTTP/3 connections or handshakes ({len(self._ids)} connections are open)"
        if reason:
            self.context.rejection_log.log(reason=reason)
        # A replaced server still reads the datagrams that were queued before its drain began.
        return bool(reason) or (self.context.is_draining and not self.context.is_replaced)

    def _connect(
        self, destination_id: bytes, address: str, original_id: bytes | None
    ) -> Http3DownstreamConnection:
        """Create and register a QUIC connection. If the client was sent a Retry, `original_id` is the
        destination connection ID of its first packet. Otherwise it is None.
        """
        context = self.context
        connection = Http3DownstreamConnection(
            self, DownstreamPeer(address, "https", self.port.encode_name, context.proxies, context.via_name)
        )
        self._ids[connection], self._by_id[destination_id] = {destination_id}, connection
        self.handshakes.add(connection)
        connection.quic = QuicServerConnection(
            partial(self._issue_connection_id, connection),
            partial(self._configure_handshake, connection),
            configuration=self._options,
            original_destination_connection_id=destination_id if original_id is None else original_id,
            retry_source_connection_id=None if original_id is None else destination_id,
        )
        return connection

    def _configure_handshake(
        self, connection: Http3DownstreamConnection, handshake: tls.Context, name: str
    ) -> None:
        """Select the certificate for the server name `name`, and set up TLS session tickets.

        A ticket works only once, and only with the same certificate and client address. Early data (0-RTT)
        can therefore be neither replayed nor sent from a spoofed address.
        """
        tls_context, address = self._certificate.get_context(name), connection.peer.address
        if tls_context is None:
            raise tls.AlertHandshakeFailure("there is no certificate for this host")
        connection.peer.certificate_hosts = tls_context.names
        chain, handshake.certificate_private_key = tls_context.parse_key_pair()
        handshake.certificate, *handshake.certificate_chain = chain

        def store_ticket(ticket: tls.SessionTicket) -> None:
            self._tickets[ticket.ticket, address, tls_context] = ticket
            if len(self._tickets) > MAX_CONNECTIONS:
                self._tickets.popitem(last=False)

        if not self.allows_early_data:
            disable_early_data(handshake)
        handshake.new_session_ticket_cb = store_ticket
        handshake.get_session_ticket_cb = lambda label: self._tickets.pop((label, address, tls_context), None)

    def _new_id(self) -> bytes:
        return self._id_prefix + bytes.fromhex(new_token(CONNECTION_ID_BYTES - len(self._id_prefix)))

    def _reset_token(self, connection_id: bytes) -> bytes:
        return hmac.digest(self._reset_key, connection_id, "sha256")[:16]

    def _issue_connection_id(self, connection: Http3DownstreamConnection) -> tuple[bytes, bytes]:
        connection_id = self._new_id()
        self._by_id[connection_id] = connection
        self._ids[connection].add(connection_id)
        return connection_id, self._reset_token(connection_id)

    def retire_connection_id(self, connection: Http3DownstreamConnection, connection_id: bytes) -> None:
        self._ids[connection].remove(connection_id)
        del self._by_id[connection_id]

    def unregister(self, connection: Http3DownstreamConnection) -> None:
        self.handshakes.discard(connection)
        for connection_id in self._ids.pop(connection):
            del self._by_id[connection_id]
