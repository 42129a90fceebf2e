"""A new process that fails in a hot restart finishes the connections that it has accepted."""

import os
import signal
import socket
import ssl
from contextlib import ExitStack, contextmanager

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, free_port
from tests.support.hot_restart import LONG_HEAD_TIMEOUT, list_proxy_processes
from tests.support.variants import VARIANTS

pytestmark = pytest.mark.linux("a hot restart")

FAIL_ON_CUE = """
import asyncio, pathlib
from loadbalancer.app import frontend
from loadbalancer.app.hot_restart.predecessor import Predecessor
from loadbalancer.errors import BackendError

async def fail(self, admin):
    folder = pathlib.Path(__file__).parent
    (folder / "accepting").touch()
    while not (folder / "cue").exists():
        await asyncio.sleep(0.01)
    (folder / "failing").touch()
    raise BackendError("out of luck")

Predecessor.commit = fail
frontend.FAILED_START_DRAIN_SECONDS = 600
"""

SIGNAL_CLIENT_PORT_EXIT = """
def add_signal(serve):
    async def serve_and_signal(*arguments):
        try:
            await serve(*arguments)
        finally:
            pathlib.Path(__file__).with_name("exiting").touch()

    return serve_and_signal

for name in ("_serve_in_process", "_serve_with_proxy_processes"):
    setattr(frontend.Frontend, name, add_signal(getattr(frontend.Frontend, name)))
"""

SIGNAL_REDIRECT_EXIT = """
import contextlib
from loadbalancer.proxy.transport import https_redirect

@contextlib.asynccontextmanager
async def serve_and_signal(*arguments, serve=https_redirect.serve_https_redirects):
    async with serve(*arguments) as stop_accepting:
        try:
            yield stop_accepting
        finally:
            pathlib.Path(__file__).with_name("exiting").touch()

https_redirect.serve_https_redirects = serve_and_signal
https_redirect.LINGER_SECONDS = 600
"""


def start_doomed_process(lb, folder, further_changes):
    """Begin a hot restart whose new process accepts connections, and fails once `folder` has a file `cue`."""
    lb.wait_for(LogCode.READY)
    (folder / "sitecustomize.py").write_text(FAIL_ON_CUE + further_changes)
    lb.process.send_signal(signal.SIGUSR2)
    eventually((folder / "accepting").exists, "the new process accepts connections")


@contextmanager
def suspend(pids):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def connect(port):
    return socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT)


def shake_hands(connection):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context.wrap_socket(connection, server_hostname="localhost")


def begin_request(connection, path):
    connection.sendall(f"GET {path} HTTP/1.1\r\n".encode())
    return connection


def finish_request(connection):
    connection.sendall(b"Host: localhost\r\nConnection: close\r\n\r\n")
    return connection.recv(12)


@pytest.mark.parametrize("variant", VARIANTS)
def test_new_process_that_fails_finishes_its_connections(tmp_path, variant):
    admin_port = free_port()
    options = ("--tls-local", "--admin-listen", f"127.0.0.1:{admin_port}")
    env = {"PYTHONPATH": str(tmp_path)}
    lb = LoadBalancer(*options, *LONG_HEAD_TIMEOUT, *VARIANTS[variant], replicas=1, env=env)

    with lb, ExitStack() as clients:
        start_doomed_process(lb, tmp_path, SIGNAL_CLIENT_PORT_EXIT)

        # Only the new process can accept these. A later connection's response shows that it has.
        with suspend([lb.process.pid, *list_proxy_processes(lb)]):
            silent = clients.enter_context(connect(lb.port))
            admin = clients.enter_context(begin_request(connect(admin_port), "/lb/health"))
            begun = clients.enter_context(begin_request(shake_hands(connect(lb.port)), "/home"))
            with begin_request(connect(admin_port), "/lb/health") as later:
                assert finish_request(later) == b"HTTP/1.1 200"

        (tmp_path / "cue").touch()
        eventually((tmp_path / "failing").exists, "the new process fails")

        assert finish_request(begun) == b"HTTP/1.1 200"
        with begin_request(shake_hands(silent), "/home") as secured:
            assert finish_request(secured) == b"HTTP/1.1 200"

        begun.close()
        eventually((tmp_path / "exiting").exists, "the new process has drained the client port")
        assert finish_request(admin) == b"HTTP/1.1 200"

        clients.close()
        assert "out of luck" in lb.wait_for(LogCode.HOT_RESTART_FAILED)["reason"]


def test_new_process_that_fails_finishes_its_redirects(tmp_path):
    plain_port = free_port()
    env = {"PYTHONPATH": str(tmp_path)}
    lb = LoadBalancer("--tls-local", "--http-port", str(plain_port), *LONG_HEAD_TIMEOUT, replicas=1, env=env)

    with lb:
        start_doomed_process(lb, tmp_path, SIGNAL_REDIRECT_EXIT)
        with suspend([lb.process.pid]), begin_request(connect(plain_port), "/") as begun:
            with begin_request(connect(plain_port), "/") as later:
                assert finish_request(later) == b"HTTP/1.1 308"

            (tmp_path / "cue").touch()
            eventually((tmp_path / "exiting").exists, "the new process closes the plain port")
            assert finish_request(begun) == b"HTTP/1.1 308"

        assert "out of luck" in lb.wait_for(LogCode.HOT_RESTART_FAILED)["reason"]
