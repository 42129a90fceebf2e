"""With default options, slow clients never reach Django under gunicorn."""

import hashlib
import json
import os
import random
import subprocess
import time
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from urllib.parse import quote

import pytest
from rich.console import Console

from analysis.harness.http3_client import connect_http3
from loadbalancer.cli.follow.status_render import render_status
from tests.replicas.transfers import reset
from tests.support.harness import PYTHON, REPLICA_PROGRAMS, LoadBalancer, eventually, quote_path
from tests.support.hot_restart import run_command
from tests.support.stepwise_clients import Client, open_client, read_rest
from tests.support.variants import VARIANTS

GUNICORN = (
    f"{PYTHON} -m gunicorn --bind 127.0.0.1:$PORT --pythonpath {quote_path(REPLICA_PROGRAMS)} django_bodies"
)
THREADS = 2
UPLOAD = random.Random(1).randbytes(2_000_000)
DOWNLOAD = b"".join(bytes([number]) * 1_000_000 for number in range(10))

every_version = pytest.mark.parametrize("version", ["1.1", "2"])


@pytest.fixture(
    scope="module",
    params=[(1, "fast"), (THREADS, "workers"), pytest.param((1, "asgi"), marks=pytest.mark.long)],
    ids=str,
)
def lb(request: pytest.FixtureRequest) -> Iterator[LoadBalancer]:
    threads, variant = request.param
    with LoadBalancer(
        "--command", f"{GUNICORN} --threads {threads}", *VARIANTS[variant], replicas=1
    ) as running:
        yield running


def open_clients(stack: ExitStack, lb: LoadBalancer, version: str, count: int) -> list[Client]:
    return [stack.enter_context(closing(open_client(lb.port, version))) for _ in range(count)]


def assert_received(client: Client, body: bytes) -> None:
    assert client.read_status() == 200
    assert json.loads(read_rest(client)) == [len(body), zlib.crc32(body)]


@pytest.mark.smoke
@every_version
@pytest.mark.parametrize("size", [200_000, 20])
def test_body_of_unknown_length_arrives(lb: LoadBalancer, version: str, size: int) -> None:
    with closing(open_client(lb.port, version)) as client:
        client.start("/upload", None)
        client.send(UPLOAD[:10])
        time.sleep(0.2)  # Without buffering, the proxy waits only half as long for the rest.
        client.send(UPLOAD[10:size], is_last=True)
        assert_received(client, UPLOAD[:size])


@every_version
def test_aborted_upload_never_reaches_the_view(lb: LoadBalancer, version: str) -> None:
    def has_in_flight(count: int) -> bool:
        return b"lb_requests_in_flight %d.0" % count in lb.call("GET", "/lb/metrics").body

    with closing(open_client(lb.port, version)) as client:
        client.start("/upload?aborted", 200_000)
        client.send(UPLOAD[:70_000])
        eventually(lambda: has_in_flight(1), "the upload has started")
        reset(client.socket)
    eventually(lambda: has_in_flight(0), "the upload has ended")
    assert "aborted" not in lb.call("GET", "/started").json


@every_version
def test_slow_uploads_block_nobody(lb: LoadBalancer, version: str) -> None:
    with ExitStack() as stack:
        clients = open_clients(stack, lb, version, THREADS)
        for client in clients:
            client.start(f"/upload?slow{version}", len(UPLOAD))
            client.send(UPLOAD[:-1])
        assert f"slow{version}" not in lb.call("GET", "/started").json
        for client in clients:
            client.send(UPLOAD[-1:], is_last=True)
            assert_received(client, UPLOAD)


@every_version
def test_slow_downloads_block_nobody(lb: LoadBalancer, version: str) -> None:
    with ExitStack() as stack:
        clients = open_clients(stack, lb, version, THREADS)
        for client in clients:
            client.start("/download?mb=10")
            assert client.read_status() == 200
        assert lb.call("GET", "/started").status == 200
        eventually(lambda: lb.state()["Server-1"]["in_flight"] == 0, "the replica is free")
        assert all(read_rest(client) == DOWNLOAD for client in clients)


def test_git_push(lb: LoadBalancer, tmp_path: Path) -> None:
    """Git sends a pack of more than 1 MiB without a length."""

    def git(*arguments: str) -> bytes:
        options = ("-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "http.proxy=")
        return subprocess.check_output(["git", *options, *arguments], cwd=tmp_path)

    (tmp_path / "large").write_bytes(UPLOAD)
    git("init", "--bare", "remote.git")
    git("init")
    git("add", "large")
    git("commit", "--message", "Add a large file")
    git("push", f"http://127.0.0.1:{lb.port}/git{quote(str(tmp_path))}/remote.git", "HEAD:refs/heads/pushed")
    assert git("--git-dir", "remote.git", "show", "pushed:large") == UPLOAD


def test_status_shows_the_decision(lb: LoadBalancer) -> None:
    console = Console(width=120)
    with console.capture() as capture:
        console.print(render_status(json.loads(run_command(lb, "status", "--json").stdout), {}))
    assert "Buffering: on" in " ".join(capture.get().split())


async def test_http3_is_buffered() -> None:
    with LoadBalancer("--command", GUNICORN, "--http3", "--tls-local", replicas=1) as lb:
        async with connect_http3(lb.port) as client:
            uploaded = await client.request("/upload", method="POST", body=UPLOAD)
            assert uploaded.json == [len(UPLOAD), zlib.crc32(UPLOAD)]
            downloaded = await client.request("/download?mb=2")
            assert downloaded.digest.digest() == hashlib.sha256(DOWNLOAD[:2_000_000]).digest()


def count_spool_files(lb: LoadBalancer, state: Path) -> int:
    count = 0
    for descriptor in Path(f"/proc/{lb.process.pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            target = os.readlink(descriptor)
            count += target.startswith(str(state)) and target.endswith("(deleted)")
    return count


@pytest.mark.parametrize("count", [4, pytest.param(200, marks=pytest.mark.long)])
def test_many_slow_clients_take_little_memory_and_leave_no_file(tmp_path: Path, count: int) -> None:
    lb = LoadBalancer("--command", GUNICORN, replicas=1, env={"XDG_STATE_HOME": str(tmp_path)})
    lb.add_options("--idle-timeout", "3600")  # The clients take turns, which is slow on a busy machine.
    with lb, ExitStack() as stack:
        memory_before = lb.peak_memory()
        uploads = open_clients(stack, lb, "1.1", count)
        downloads = open_clients(stack, lb, "1.1", count)
        for client in uploads:
            client.start("/upload", len(DOWNLOAD) + 1)
        for client in downloads:
            client.start("/download?mb=10")
        for client in downloads:
            assert client.read_status() == 200
        # Every client stays active, but each download reads only a fifth of its body.
        offsets = [0] * count
        for start in range(0, len(DOWNLOAD), 100_000):
            for index, (upload, download) in enumerate(zip(uploads, downloads, strict=True)):
                upload.send(DOWNLOAD[start : start + 100_000])
                offsets[index] += len(download.read(20_000))
            assert lb.call("GET", "/started").json == []
        eventually(lambda: count_spool_files(lb, tmp_path) == 2 * count, "every body is on the disk")

        # The first of each kind stays open until the kill.
        for client in uploads[1:]:
            client.send(b"!", is_last=True)
        uploaded = DOWNLOAD + b"!"
        for client in uploads[1:]:
            assert_received(client, uploaded)
        for client, offset in zip(downloads[1:], offsets[1:], strict=True):
            assert read_rest(client) == DOWNLOAD[offset:]
        eventually(lambda: count_spool_files(lb, tmp_path) == 2, "the finished bodies have left the disk")
        growth = lb.peak_memory() - memory_before
        print(f"the peak memory grew by {growth} MiB")
        assert growth << 20 <= 100_000_000
        lb.kill()
    assert sum(file.stat().st_size for file in tmp_path.rglob("*") if file.is_file()) < 1_000_000
