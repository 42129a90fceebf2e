"""Each timeout fires on real sockets and the real clock, and not early.

No test here sets an upper bound, and each load balancer has one short timeout, so a slow machine cannot
change a result. `tests/unit/proxy/core/test_timeouts.py` checks the details on a virtual clock.
"""

import contextlib
import time
from collections.abc import Iterator

from loadbalancer.proxy.server import TICK_SECONDS
from tests.support.harness import LoadBalancer, replica_command
from tests.support.raw import connect, parse_statuses, read_all, send_and_read_all

TIMEOUT = 0.4
UPGRADE = b"GET /upgrade HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n"


@contextlib.contextmanager
def run_with_short_timeout(option: str) -> Iterator[LoadBalancer]:
    """Run a load balancer with one short timeout, and check that the block takes at least that long."""
    with LoadBalancer("--command", replica_command("odd"), option, str(TIMEOUT), replicas=1) as lb:
        started_at = time.monotonic()
        # Deadlines count from the last tick. This connection makes an overdue tick run first.
        with contextlib.suppress(ConnectionError):
            lb.call("GET", "/lb/health")
        yield lb
        assert time.monotonic() - started_at >= TIMEOUT - TICK_SECONDS


def test_head_timeout() -> None:
    with run_with_short_timeout("--head-timeout") as lb:
        assert parse_statuses(send_and_read_all(lb, b"GET /x HTTP/1.1\r\nHost")) == [408]


def test_idle_timeout() -> None:
    with run_with_short_timeout("--idle-timeout") as lb:
        assert send_and_read_all(lb) == b""


def test_response_timeout() -> None:
    with run_with_short_timeout("--response-timeout") as lb:
        assert lb.call("GET", "/hang").status == 504


def test_tunnel_idle_timeout() -> None:
    with run_with_short_timeout("--tunnel-idle-timeout") as lb, connect(lb) as connection:
        connection.sendall(UPGRADE)
        assert parse_statuses(connection.recv(1 << 16)) == [101]
        with contextlib.suppress(ConnectionResetError):
            read_all(connection)
