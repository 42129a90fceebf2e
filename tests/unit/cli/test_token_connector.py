"""A command sends a generated token only to an address at which its load balancer listens."""

import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from loadbalancer.cli.client.connection import AdminConnection
from loadbalancer.config import token_files

OFFER = """
import socket, sys
from pathlib import Path
from loadbalancer.config.token_files import offer_token
with offer_token(Path(sys.argv[1]), socket.socket(fileno=int(sys.argv[2]))):
    print(flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    file = token_files.get_token_file(tmp_path / "loadbalancer", "shop")
    token_files.load_token(file)
    return file


@contextmanager
def offer(file, listener):
    """Offer a token from another process, because a process does not see its own locks."""
    command = [sys.executable, "-c", OFFER, str(file), str(listener.fileno())]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, pass_fds=[listener.fileno()], **pipes) as process:
        process.stdout.readline()
        yield


@pytest.mark.parametrize(
    ("host", "reached", "others"),
    [
        ("127.0.0.1", [("127.0.0.1", "127.0.0.1")], [("127.0.0.1", "127.0.0.2"), ("::1", "::1")]),
        (
            "0.0.0.0",
            [("127.0.0.1", "127.0.0.2"), ("192.0.2.1", "192.0.2.1")],
            [("192.0.2.1", "192.0.2.2"), ("::1", "::1")],
        ),
    ],
)
def test_a_token_belongs_to_the_addresses_of_its_listener(file, host, reached, others):
    with socket.socket() as listener:
        listener.bind((host, 0))
        port = listener.getsockname()[1]

        def find(connections, port=port):
            return {token_files.find_token(file.parents[2], *addresses, port) for addresses in connections}

        with offer(file, listener):
            assert token_files.is_offered(file)
            assert find(reached) == {token_files.load_token(file)}
            assert find(others) == find(reached, port + 1) == {""}

        assert not token_files.is_offered(file)
        assert find(reached) == {""}


async def test_a_request_that_has_waited_for_the_start_is_repeated_with_the_token(file):
    received = []

    async def handle(request):
        received.append(request.headers.get("Authorization"))
        if len(received) == 1:
            stack.enter_context(offer(file, listener))
        return web.Response(status=200 if received[-1] else 401)

    runner = web.ServerRunner(web.Server(handle))
    await runner.setup()
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        await web.SockSite(runner, listener).start()
        async with AdminConnection(f"http://127.0.0.1:{listener.getsockname()[1]}", None) as connection:
            response = await connection.fetch("GET", "/lb/status")
        await runner.cleanup()

    assert response.status == 200
    assert received == [None, f"Bearer {token_files.load_token(file)}"]


@pytest.mark.parametrize(("token", "status"), [(None, 200), ("wrong", 401)])
async def test_no_other_request_is_repeated(file, token, status):
    received = []

    async def handle(request):
        received.append(request.path)
        return web.Response(status=status)

    async with (
        RawTestServer(handle) as server,
        AdminConnection(str(server.make_url("")), token) as connection,
    ):
        await connection.fetch("POST", "/lb/add")

    assert received == ["/lb/add"]
