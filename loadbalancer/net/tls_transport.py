"""TLS between a transport and a protocol, built on the standard library's `ssl`.

It serves connections from clients and to upstreams. uvloop's own TLS layer keeps a buffer of 256 KiB for each
connection, and drops what is in it if the peer closes while reading is paused. This one has no buffers: it
passes on everything that has arrived at once.
"""

import asyncio
import errno
import ssl
import threading
from typing import Any, Final

from loadbalancer.net.tcp_transport import TcpTransport, get_tcp_transport

RECORD_BYTES: Final = 16 * 1024
"""The maximum plaintext size of a TLS record (RFC 8446, section 5.1)."""

MAX_UNSOLICITED_BYTES = 64 * 1024
"""The most that OpenSSL may send by itself after the handshake, for example to refuse a renegotiation.
Backpressure does not apply to these messages, so a peer that never reads could fill the write buffer.
"""


class _SharedBuffers:
    """The memory BIOs through which all connections of a thread exchange ciphertext with OpenSSL.

    A BIO never shrinks, so a pair for each connection would double the memory of an idle one. They can be
    shared because OpenSSL keeps an incomplete record in the connection's own state. Every call that reads or
    writes records must be between `acquire` and `release`, and no protocol or transport may be called there.
    """

    __slots__ = (
        "_is_acquired",
        "_may_have_input",
        "_read_outgoing",
        "_write_incoming",
        "incoming",
        "outgoing",
    )

    def __init__(self) -> None:
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        self._read_outgoing: Any = self.outgoing.read
        self._write_incoming: Any = self.incoming.write
        self._may_have_input = False
        self._is_acquired = False

    def acquire(self) -> None:
        if self._is_acquired:
            raise RuntimeError("a TLS connection was used from within a callback of OpenSSL")
        self._is_acquired = True

    def add_input(self, data: bytes) -> None:
        self._may_have_input = True
        self._write_incoming(data)

    def has_input(self) -> bool:
        """Return whether OpenSSL has yet to read some of the input."""
        if self._may_have_input:  # Asking the BIO is slow.
            self._may_have_input = self.incoming.pending > 0
        return self._may_have_input

    def release(self) -> bytes:
        """Empty both buffers, and return the ciphertext to send."""
        self._is_acquired = False
        if self.has_input():  # This data follows an error or close_notify.
            self.incoming.read()
        output: bytes = self._read_outgoing()
        return output


_thread_state: Final = threading.local()


def _get_shared_buffers() -> _SharedBuffers:
    buffers: _SharedBuffers | None = getattr(_thread_state, "buffers", None)
    if buffers is None:
        buffers = _SharedBuffers()
        _thread_state.buffers = buffers
    return buffers


class TlsTransport:
    """One side of a TLS connection: the protocol of a TCP transport, and the transport of `protocol`.

    A close_notify alert counts as EOF. A TCP FIN without that alert could have come from anyone, so the
    client side reports it to `connection_lost` as a `ConnectionAbortedError`. The server side takes it for
    EOF too, because many clients omit the alert, and a request has framing that shows a truncation.

    Args:
        context: The TLS context of this side.
        protocol: Receives the connection after the handshake.
        shutdown_timeout: The `finish_timeout` of the TCP transport.
        server_name: On the client side, the name for SNI and verification. It is empty on the server side.
        session: On the client side, a session of the same context to resume.
    """

    __slots__ = (
        "_buffers",
        "_decrypt",
        "_encrypt",
        "_error",
        "_has_close_notify",
        "_has_reported_eof",
        "_is_client",
        "_is_closing",
        "_is_established",
        "_is_lost",
        "_is_read_paused",
        "_protocol",
        "_shutdown_timeout",
        "_tcp",
        "_tls",
        "_unsolicited_bytes",
        "handshake_ended",
    )

    def __init__(
        self,
        context: ssl.SSLContext,
        protocol: Any,
        shutdown_timeout: float,
        server_name: str = "",
        session: ssl.SSLSession | None = None,
    ) -> None:
        self.handshake_ended: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        """Resolves to None after the handshake, or to the error if the connection is lost first."""
        self._is_client = bool(server_name)
        self._protocol = protocol
        self._shutdown_timeout = shutdown_timeout

        self._buffers = _get_shared_buffers()
        self._tls = context.wrap_bio(
            self._buffers.incoming,
            self._buffers.outgoing,
            server_side=not server_name,
            server_hostname=server_name or None,
            session=session,
        )

        # The methods of `SSLObject` only forward to this object, in Python.
        native: Any = getattr(self._tls, "_sslobj", self._tls)
        self._decrypt: Any = native.read
        self._encrypt: Any = native.write

        self._tcp: Any = None
        self._is_established = False
        self._has_close_notify = False
        self._is_closing = False
        self._is_lost = False
        self._unsolicited_bytes = 0
        self._error: Exception | None = None
        self._is_read_paused = False
        self._has_reported_eof = False

    # asyncio.Protocol

    def connection_made(self, transport: Any) -> None:
        self._tcp = transport
        tcp = get_tcp_transport(transport)
        if tcp is not None:
            tcp.finish_timeout = self._shutdown_timeout
            tcp.lingers = not self._is_client
        if self._is_closing:
            transport.abort()
        elif self._is_client:
            self.data_received(b"")  # This sends the ClientHello.

    def data_received(self, data: bytes) -> None:
        """Continue the handshake, and pass all data that can be decrypted to the protocol."""
        was_established = self._is_established
        parts: list[bytes] = []
        output, error = self._read_packet(data, parts)

        if error is not None:
            self._is_established = was_established  # The protocol never learns of a connection that fails.
            if was_established and parts and not self._is_closing:
                self._protocol.data_received(b"".join(parts))  # The records before the error are authentic.
            self._fail(error, output)
            return

        if output:
            if was_established:
                self._unsolicited_bytes += len(output)
            if self._unsolicited_bytes > MAX_UNSOLICITED_BYTES:
                self.abort()
                return
            self._send(output)

        if self._is_established and not was_established:
            self._end_handshake(None)
            self._protocol.connection_made(self)
        if parts and not self._is_closing:
            self._protocol.data_received(parts[0] if len(parts) == 1 else b"".join(parts))
        if self._has_close_notify:
            self._report_eof()

    def eof_received(self) -> bool:
        if self._is_established and (self._has_close_notify or not self._is_client):
            self._report_eof()
            return True
        self._is_closing = True
        if self._is_established:
            self._error = ConnectionAbortedError(
                errno.ECONNABORTED, "end of stream without a TLS close_notify"
            )
            self.abort()
        return False

    def connection_lost(self, error: Exception | None) -> None:
        self._is_closing = self._is_lost = True
        protocol = self._protocol
        # After close_notify, all data has arrived. Our confirmation may fail, because the peer need not wait.
        cause = None if self._has_close_notify else self._error or error
        self._protocol = self._error = None  # Both would form reference cycles.
        if self._is_established:
            protocol.connection_lost(cause)
        else:
            self._end_handshake(
                cause
                or ConnectionResetError(errno.ECONNRESET, "it closed the connection during the TLS handshake")
            )

    def pause_writing(self) -> None:
        if self._is_established:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._is_established and not self._is_closing:
            self._protocol.resume_writing()

    # asyncio.Transport

    def write(self, data: Any) -> None:
        """Encrypt a bytes-like object and write it. On a closing connection, the data is dropped."""
        size = len(data)
        if self._is_closing or not size:
            return
        tcp = self._tcp
        try:
            # With the type, the calls of the compiled code are direct.
            if isinstance(tcp, TcpTransport) and not tcp.has_begun_closing:  # noqa: SIM114
                tcp.write(self._encrypt_records(data, size))
            elif not tcp.is_closing():
                tcp.write(self._encrypt_records(data, size))
        except ssl.SSLError as error:
            self._fail(error, b"")

    def close(self) -> None:
        """Finish the connection, with close_notify after the data that has been written."""
        if not self._is_closing:
            self._is_closing = True
            self.write_eof()
            self._tcp.close()

    def write_eof(self) -> None:
        """Send close_notify after the data that has been written. The peer's data is still delivered."""
        self._buffers.acquire()
        try:
            self._tls.unwrap()
        except ssl.SSLError:
            pass  # The peer's alert has usually not arrived yet.
        finally:
            output = self._buffers.release()
        self._send(output)

    def abort(self) -> None:
        """Fail the connection, without close_notify."""
        self._is_closing = True
        if self._tcp is not None:
            self._tcp.abort()

    def is_closing(self) -> bool:
        return self._is_closing

    def can_write_eof(self) -> bool:
        """Return False on the server side, because many clients close when they get close_notify."""
        return self._is_client

    def pause_reading(self) -> None:
        self._is_read_paused = True
        if not self._is_closing and not self._tcp.is_closing():
            self._tcp.pause_reading()

    def resume_reading(self) -> None:
        self._is_read_paused = False
        if self._has_close_notify:
            asyncio.get_running_loop().call_soon(self._report_eof)
        if not self._tcp.is_closing():
            self._tcp.resume_reading()

    def get_write_buffer_size(self) -> int:
        return 0 if self._is_lost else int(self._tcp.get_write_buffer_size())

    def get_protocol(self) -> Any:
        return self._protocol

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "ssl_object":
            return self._tls
        if name == "sslcontext":
            return self._tls.context
        return default if self._is_lost else self._tcp.get_extra_info(name, default)

    def decrypt_unread(self, data: bytes) -> bytes:
        """Return the plaintext of data that the event loop had not yet read when the connection was lost."""
        parts: list[bytes] = []
        self._read_packet(data, parts)
        return b"".join(parts)

    # Internals

    def _encrypt_records(self, data: Any, size: int) -> bytes:
        self._buffers.acquire()
        try:
            if size <= RECORD_BYTES:
                self._encrypt(data)
            else:
                view = memoryview(data)
                for start in range(0, size, RECORD_BYTES):
                    self._encrypt(view[start : start + RECORD_BYTES])
        finally:
            output = self._buffers.release()
        return output

    def _read_packet(self, data: bytes, parts: list[bytes]) -> tuple[bytes, ssl.SSLError | None]:
        """Give received data to OpenSSL, and append the plaintext to `parts`. Return what OpenSSL wants to
        send, and its fatal error if there is one.
        """
        failure: ssl.SSLError | None = None
        self._buffers.acquire()
        try:
            if not self._has_close_notify:
                self._buffers.add_input(data)
                self._read_records(parts)
        except ssl.SSLError as error:
            failure = error.with_traceback(None)
        finally:
            output = self._buffers.release()
        return output, failure

    def _read_records(self, parts: list[bytes]) -> None:
        """Process the data that OpenSSL has been given, and append the plaintext to `parts`."""
        try:
            if not self._is_established:
                self._tls.do_handshake()
                self._is_established = True
            # A read returns a whole record, so no plaintext stays behind. Reading until OpenSSL reports the
            # lack of data would cost an exception for each packet.
            while self._buffers.has_input():
                part: bytes = self._decrypt(RECORD_BYTES)
                if not part:
                    self._has_close_notify = True
                    return
                parts.append(part)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            if not self._is_established:
                raise
            self._has_close_notify = True

    def _report_eof(self) -> None:
        # A protocol that has paused may have put off a part of the last packet, which EOF must not overtake.
        if self._is_closing or self._has_reported_eof or self._is_read_paused:
            return
        self._has_reported_eof = True
        if not self._protocol.eof_received():
            self.close()

    def _send(self, data: bytes) -> None:
        if data and not self._tcp.is_closing():
            self._tcp.write(data)

    def _fail(self, error: ssl.SSLError, alert: bytes) -> None:
        """Close the connection after a fatal TLS error. A peer whose handshake failed gets the alert."""
        self._error = error.with_traceback(None)  # Its frames would form a reference cycle with this object.
        if self._is_established:
            self.abort()
        else:
            self._is_closing = True
            self._send(alert)
            self._tcp.close()

    def _end_handshake(self, error: Exception | None) -> None:
        if not self.handshake_ended.done():
            self.handshake_ended.set_result(error)
