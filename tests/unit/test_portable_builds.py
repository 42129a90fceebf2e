"""Kernel features work with a Python that was built for an old system, such as that of conda-forge."""

import errno
import os
import resource
import select
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from loadbalancer.net import fd_limit
from loadbalancer.net.listeners import MAX_UNSENT_BYTES, open_port
from loadbalancer.proxy.static.open_files import MappedFile
from loadbalancer.proxy.transport.acceptor import enable_tcp_keepalive
from loadbalancer.util import libc
from tests.support.socket_options import TCP_KEEPCNT, TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_NOTSENT_LOWAT

pytestmark = pytest.mark.linux("these system calls")


def test_tcp_options_need_no_constants(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT", "TCP_NOTSENT_LOWAT"):
        monkeypatch.delattr(socket, name, raising=False)
    with open_port("127.0.0.1", 0, 1) as port:
        (listener,) = port.listeners
        enable_tcp_keepalive(listener, (61, 7, 3))
        options = (TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_KEEPCNT, TCP_NOTSENT_LOWAT)
        values = [listener.getsockopt(socket.IPPROTO_TCP, option) for option in options]
    assert values == [61, 7, 3, MAX_UNSENT_BYTES]


def test_keys_stay_in_memory_without_os_memfd_create(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with os.fdopen(libc.create_memory_file("key"), "w+b") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:key")
        assert not os.get_inheritable(file.fileno())


def test_cached_file_is_recognized_without_os_preadv(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "preadv", raising=False)
    (tmp_path / "file").write_bytes(b"contents")
    file = MappedFile(str(tmp_path / "file"))

    # The temporary directory may be on a file system that rejects the read, as tmpfs does.
    refusal = None
    try:
        assert libc.read_without_waiting(file.descriptor, 100) == b"contents"
    except OSError as error:
        refusal = error.errno
    is_cached = file.is_cached(0, 8)
    file.close()

    assert (refusal, is_cached) in [(None, True), (errno.EOPNOTSUPP, False)]


def test_exit_is_an_event_without_os_pidfd_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    with subprocess.Popen([sys.executable, "-S", "-c", "pass"]) as process:
        pidfd = libc.open_pidfd(process.pid)
        poll = select.poll()
        poll.register(pidfd, select.POLLIN)
        assert poll.poll(120_000)
        os.close(pidfd)
    with pytest.raises(OSError, match="22"):  # EINVAL
        libc.open_pidfd(-1)


def test_child_gets_the_original_limit_without_resource_prlimit(monkeypatch):
    monkeypatch.delattr(resource, "prlimit", raising=False)
    monkeypatch.setattr(fd_limit, "_original_limits", (100, 200))

    command = ["sh", "-c", "read line; ulimit -Sn; ulimit -Hn"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        fd_limit.restore_fd_limit(process.pid)
        output, _ = process.communicate(b"\n")

    assert output.split() == [b"100", b"200"]
