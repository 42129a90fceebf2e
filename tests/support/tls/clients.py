"""Certificate files, and HTTPS clients for HTTP/1.1 and HTTP/2."""

import socket
import ssl
from collections.abc import Sequence
from pathlib import Path

import h2.config
import h2.connection
import h2.events
import trustme

from tests.support.harness import WAIT_TIMEOUT
from tests.support.raw import read_all


class CertificateFiles:
    """A certificate on disk, and the CA that issued it."""

    def __init__(self, folder: Path) -> None:
        self.cert, self.key = folder / "cert.pem", folder / "key.pem"
        self.renew()

    def renew(self, key_type: trustme.KeyType = trustme.KeyType.ECDSA) -> None:
        self.authority = trustme.CA()
        issued = self.authority.issue_cert("127.0.0.1", key_type=key_type)
        self.cert.write_bytes(b"".join(blob.bytes() for blob in issued.cert_chain_pems))
        issued.private_key_pem.write_to_path(str(self.key))

    @property
    def options(self) -> tuple[str, ...]:
        return ("--tls-cert", str(self.cert), "--tls-key", str(self.key))

    def connect(self, port: int, *protocols: str) -> ssl.SSLSocket:
        """Open a connection that trusts only this certificate."""
        context = ssl.create_default_context()
        self.authority.configure_trust(context)
        if protocols:
            context.set_alpn_protocols(protocols)
        plain = socket.create_connection(("127.0.0.1", port), timeout=WAIT_TIMEOUT)
        return context.wrap_socket(plain, server_hostname="127.0.0.1")


def get_over_http1(connection: ssl.SSLSocket, target: str) -> str:
    with connection:
        connection.sendall(f"GET {target} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
        return read_all(connection).decode()


def request_over_http2(
    connection: ssl.SSLSocket,
    *targets: str,
    body: bytes = b"",
    authority: str = "x",
    fields: Sequence[tuple[bytes, bytes]] = (),
) -> dict[str, tuple[int, bytes]]:
    """Send all requests at once, and return the status and body of each response."""
    client = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="utf-8"))
    client.initiate_connection()
    streams: dict[int, str] = {}
    for target in targets:
        stream = client.get_next_available_stream_id()
        streams[stream] = target
        method = "POST" if body else "GET"
        head = [(":method", method), (":path", target), (":scheme", "https"), (":authority", authority)]
        client.send_headers(stream, [*head, *fields], end_stream=not body)
        if body:
            client.send_data(stream, body, end_stream=True)
    status: dict[int, int] = {}
    bodies = dict.fromkeys(streams, b"")
    ended: set[int] = set()
    with connection:
        while len(ended) < len(streams):
            connection.sendall(client.data_to_send())
            data = connection.recv(1 << 16)
            assert data, "the connection stays open until all requests are answered"
            for event in client.receive_data(data):
                if isinstance(event, h2.events.ResponseReceived):
                    status[event.stream_id] = int(
                        {str(name): value for name, value in event.headers}[":status"]
                    )
                elif isinstance(event, h2.events.DataReceived):
                    bodies[event.stream_id] += event.data
                    client.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                elif isinstance(event, h2.events.StreamEnded):
                    ended.add(event.stream_id)
    return {target: (status[stream], bodies[stream]) for stream, target in streams.items()}
