"""A large download raises the limit on unsent bytes, without changing timeouts or its end."""

import asyncio
import random
import socket
from pathlib import Path

import pytest

from loadbalancer.net.listeners import MAX_UNSENT_BYTES, open_port
from loadbalancer.net.sockets import get_send_queue_size
from loadbalancer.proxy.static.open_files import MappedFile, OpenFiles
from loadbalancer.proxy.transport.unsent_limit import MAX_UNSENT_FILE_BYTES
from tests.support.proxy.static_rig import static_rig, wait_until
from tests.support.socket_options import TCP_NOTSENT_LOWAT


@pytest.mark.linux("this number for TCP_NOTSENT_LOWAT")
async def test_download_ends_under_the_usual_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    contents = random.Random(1).randbytes(8 << 20)
    loop = asyncio.get_running_loop()
    with open_port("127.0.0.1", 0, 1) as port, socket.socket() as client:
        async with static_rig(tmp_path, {"/big": contents}) as site:
            (stored,) = (tmp_path / "objects").iterdir()
            file = MappedFile(str(stored))
            monkeypatch.setattr(MappedFile, "is_cached", lambda self, offset, size: True)
            monkeypatch.setattr(OpenFiles, "get", lambda self, path: file)
            server = site.rig.server
            await server.listen(port.listeners[0])
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 17)
            client.connect(port.listeners[0].getsockname())
            client.send(b"GET /big HTTP/1.1\r\nHost: a\r\n\r\n")
            client.setblocking(False)
            await wait_until(lambda: server.batch.in_flight)
            (connection,) = server._connections
            ours = connection.transport.get_extra_info("socket")  # type: ignore[attr-defined]
            received = bytearray()
            limits = []
            while not received.endswith(contents[-100:]):
                limits.append(ours.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT))
                assert server.batch.in_flight or get_send_queue_size(ours.fileno()) < 2 * MAX_UNSENT_BYTES
                part = await loop.sock_recv(client, 1 << 16)
                assert part
                received += part
            file.close()
    assert received.partition(b"\r\n\r\n")[2] == contents
    assert (limits[0], max(limits), limits[-1]) == (MAX_UNSENT_BYTES, MAX_UNSENT_FILE_BYTES, MAX_UNSENT_BYTES)
