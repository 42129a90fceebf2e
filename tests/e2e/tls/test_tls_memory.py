"""An idle TLS connection keeps no large buffer."""

import http.client
import re
import socket
import ssl
from contextlib import ExitStack
from pathlib import Path

from tests.support.harness import WAIT_TIMEOUT, LoadBalancer
from tests.support.tls.clients import CertificateFiles

CONNECTIONS, BODY_BYTES = 150, 60_000

MAX_KIB_PER_CONNECTION = 128
"""Half of the buffer of uvloop's TLS layer. `make bench` measures the exact size."""


def test_memory_of_idle_connections_after_a_post(tmp_path: Path) -> None:
    issued = CertificateFiles(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    issued.authority.configure_trust(context)
    request = b"POST /home HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % BODY_BYTES + bytes(BODY_BYTES)
    options = (*issued.options, "--idle-timeout", "300")
    with LoadBalancer(*options, replicas=1) as lb, ExitStack() as connections:

        def open_connections(count: int) -> int:
            """Open more connections, and return the load balancer's private memory in KiB."""
            for _ in range(count):
                plain = socket.create_connection(("127.0.0.1", lb.port), timeout=WAIT_TIMEOUT)
                connection = connections.enter_context(
                    context.wrap_socket(plain, server_hostname="127.0.0.1")
                )
                connection.sendall(request)
                with http.client.HTTPResponse(connection) as response:
                    response.begin()
                    response.read()
            return int(re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{lb.process.pid}/status").read_text())[0])

        before = open_connections(10)
        kib_per_connection = (open_connections(CONNECTIONS) - before) / CONNECTIONS
    print(f"{kib_per_connection:.0f} KiB per connection")
    assert 0 < kib_per_connection < MAX_KIB_PER_CONNECTION
