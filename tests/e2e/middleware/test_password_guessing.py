"""Password guessing by a client that does not wait for the responses."""

import socket
import struct
from contextlib import ExitStack
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.proxy.middleware.password_checks import MAX_PENDING_CHECKS
from tests.support.harness import eventually
from tests.support.middleware_rig import MultiServiceLoadBalancer, make_basic_auth_header
from tests.support.raw import connect

SLOW_USER = "ann:$2b$14$" + "a" * 21 + "." + "b" * 31
"""No guess matches this hash, and a check takes long enough for the client to disconnect."""

GUESSES = MAX_PENDING_CHECKS + 40


@pytest.mark.parametrize("lane", ["fast", "asgi"])
def test_every_guess_is_counted_when_it_is_rejected_or_abandoned(tmp_path: Path, lane: str) -> None:
    with MultiServiceLoadBalancer(tmp_path, {"site": {"basic_auth": [SLOW_USER]}}, "--lane", lane) as lb:
        with ExitStack() as stack:
            for number in range(GUESSES):
                connection = stack.enter_context(connect(lb))
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                credentials = make_basic_auth_header("ann", f"guess {number}")["Authorization"]
                connection.sendall(
                    f"GET / HTTP/1.1\r\nHost: site.example\r\nAuthorization: {credentials}\r\n\r\n".encode()
                )
            assert lb.get("site", "/", make_basic_auth_header("ann", "one more")).status == 429
        eventually(
            lambda: lb.get_service_status("site")["front"][0]["refused"] == GUESSES + 1,
            "all guesses are counted",
        )
    assert any(record.get("code") == LogCode.PASSWORD_REJECTED for record in lb.records)
