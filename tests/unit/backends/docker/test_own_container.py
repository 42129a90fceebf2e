"""How the load balancer notices that its Docker socket was deleted, or that the engine hangs."""

import asyncio

import pytest

from loadbalancer.backends.docker import own_container
from loadbalancer.backends.docker.own_container import is_mount_source_deleted

MOUNT = "340 264 254:0 {root} {place} rw,relatime - ext4 /dev/vda rw\n"
OTHER = MOUNT.format(root="/x//deleted", place="/etc/hosts")


@pytest.mark.parametrize(
    ("root", "deleted"),
    [("/run/docker.sock", False), ("/run/docker.sock//deleted", True)],
)
def test_detects_deleted_socket_mount(root: str, deleted: bool) -> None:
    mounts = OTHER + MOUNT.format(root=root, place="/socket/docker.sock")
    assert is_mount_source_deleted("/socket/docker.sock", mounts) is deleted
    assert not is_mount_source_deleted("/socket/another.sock", mounts)


@pytest.mark.slow
async def test_only_a_ping_without_any_reaction_counts_as_a_hang(monkeypatch: pytest.MonkeyPatch) -> None:
    responses = [b"HTTP/1.0 200 OK\r\n\r\n", b"HTTP/1.0 500 Error\r\n\r\n", b""]
    is_closed = asyncio.Event()

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        if responses:
            writer.write(responses.pop(0))
        else:
            await reader.read()
            is_closed.set()
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        monkeypatch.setenv("DOCKER_HOST", f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        monkeypatch.setattr(own_container, "PING_INTERVAL_SECONDS", 0)
        await own_container.wait_until_engine_hangs(timeout=5)
        assert responses == []
        await is_closed.wait()
