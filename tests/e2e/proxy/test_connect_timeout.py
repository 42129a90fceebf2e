"""The connect timeout fires on real sockets and the real clock, and not early."""

import contextlib
import os
import signal
import socket
import time

from tests.support.harness import LoadBalancer, replica_command, request

TIMEOUT = 0.4


def test_connect_timeout() -> None:
    """A suspended replica whose accept queue is full leaves a connection attempt unanswered."""
    options = ("--connect-timeout", str(TIMEOUT), "--heartbeat-interval", "600", "--eject-after", "0")
    with (
        LoadBalancer("--command", replica_command("odd"), *options, replicas=1) as lb,
        contextlib.ExitStack() as stack,
    ):
        port, pid = int(lb.state()["Server-1"]["address"].partition(":")[2]), lb.pid("Server-1")
        request(port, "GET", "/narrow")
        os.kill(pid, signal.SIGSTOP)
        stack.callback(os.kill, pid, signal.SIGCONT)
        for _ in range(20):
            filler = stack.enter_context(socket.socket())
            filler.setblocking(False)
            filler.connect_ex(("127.0.0.1", port))
        began = time.monotonic()
        assert lb.call("GET", "/x").status == 504
        assert time.monotonic() - began >= TIMEOUT - 0.01, "the event loop's clock counts milliseconds"
