"""A static download completes without spare file descriptors, and without `sendfile`."""

import random
from contextlib import ExitStack, closing
from pathlib import Path

from tests.support.harness import LoadBalancer, eventually
from tests.support.stepwise_clients import open_client, read_rest

CONTENTS = random.Random(1).randbytes(2_000_000)

FAILING_SENDFILE = """
import errno, os, runpy
sendfile = os.sendfile

def fail_halfway(socket, file, offset, size):
    if offset > 500_000:
        raise OSError(errno.EINVAL, "Invalid argument")
    return sendfile(socket, file, offset, min(size, 100_000))

os.sendfile = fail_halfway
runpy.run_module("loadbalancer", run_name="__main__")
"""


def make_site(directory: Path) -> LoadBalancer:
    (directory / "public").mkdir()
    (directory / "public" / "large").write_bytes(CONTENTS)
    (directory / "lb.toml").write_text(f"folder = '{directory}'\nstatic = 'public'\n")
    return LoadBalancer("--config", str(directory / "lb.toml"), replicas=None)


def wait_for_site(lb: LoadBalancer) -> None:
    eventually(lambda: lb.call("HEAD", "/large").status == 200, "the files are served")


def test_downloads_leave_the_reserved_descriptors_alone(tmp_path: Path) -> None:
    lb = make_site(tmp_path)
    lb.wrap("sh", "-c", 'ulimit -n 256 && exec "$0" "$@"')
    with lb, ExitStack() as stack:
        wait_for_site(lb)
        clients = [stack.enter_context(closing(open_client(lb.port))) for _ in range(130)]
        for client in clients:
            client.start("/large")
            assert client.read_status() == 200
        assert lb.call("GET", "/lb/health").status == 200
        assert all(read_rest(client) == CONTENTS for client in clients)


def test_download_falls_back_from_sendfile(tmp_path: Path) -> None:
    lb = make_site(tmp_path)
    lb.replace_program("-c", FAILING_SENDFILE)
    with lb:
        wait_for_site(lb)
        assert lb.call("GET", "/large").body == CONTENTS
