"""Accepting connections, with the C extension in the compiled build and without it otherwise."""

import select
import socket

import pytest

from loadbalancer.net.sockets import accept_socket
from tests.support.harness import WAIT_TIMEOUT


def test_accept_returns_none_once_the_backlog_is_empty():
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()):
        listener.setblocking(False)
        select.select([listener], [], [], WAIT_TIMEOUT)

        fd, peer = accept_socket(listener)
        socket.close(fd)

        assert peer == "127.0.0.1"
        assert accept_socket(listener) is None


def test_accept_raises_any_other_error():
    with socket.socket() as not_listening, pytest.raises(OSError, match="Invalid argument"):
        accept_socket(not_listening)
