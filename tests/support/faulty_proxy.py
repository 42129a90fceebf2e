"""A TCP proxy between the CLI and a load balancer that counts, cuts and corrupts traffic."""

import select
import socket
import socketserver
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

from tests.support.harness import WAIT_TIMEOUT


class FaultyProxy(socketserver.ThreadingTCPServer):
    """Forwards connections to a port, and injects faults.

    Args:
        port: The target port.
        cuts: Offsets in the bytes sent by clients at which the connection is cut.
        flips: Offsets at which a bit is flipped.
        unanswered: Prefixes of requests whose response is dropped once.
    """

    def __init__(
        self, port: int, cuts: Iterable[int] = (), flips: Iterable[int] = (), unanswered: Iterable[bytes] = ()
    ) -> None:
        super().__init__(("127.0.0.1", 0), _RelayHandler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.port, self.cuts, self.flips, self.unanswered = port, sorted(cuts), sorted(flips), [*unanswered]
        self.sent = self.connections = 0

    @contextmanager
    def running(self) -> Iterator["FaultyProxy"]:
        with self:
            threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
            try:
                yield self
            finally:
                self.shutdown()

    def relay(self, client: socket.socket, server: socket.socket) -> None:
        self.connections += 1
        forwards_responses = True
        while ready := select.select([client, server], [], [], 10 * WAIT_TIMEOUT)[0]:
            data = bytearray(ready[0].recv(65536))
            if not data or (ready[0] is server and not forwards_responses):
                return
            if ready[0] is server:
                client.sendall(data)
                continue
            if self.unanswered and data.startswith(self.unanswered[0]):
                forwards_responses = not self.unanswered.pop(0)
            if is_cut := bool(self.cuts) and self.cuts[0] < self.sent + len(data):
                del data[self.cuts.pop(0) - self.sent :]
            while self.flips and self.flips[0] < self.sent + len(data):
                data[self.flips.pop(0) - self.sent] ^= 1
            self.sent += len(data)
            server.sendall(data)
            if is_cut:
                return


class _RelayHandler(socketserver.BaseRequestHandler):
    server: FaultyProxy

    def handle(self) -> None:
        with suppress(ConnectionError), socket.create_connection(("127.0.0.1", self.server.port)) as server:
            for connection in (server, self.request):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.server.relay(self.request, server)
