"""Backups of `tests/replicas/numbered_writes.py` under writes, which the tests of each backend make."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import assert_succeeds, url_of
from tests.support.harness import LoadBalancer, eventually, loadbalancer

APP = (Path(__file__).parents[1] / "replicas/numbered_writes.py").read_text()
HOST = {"Host": "shop.test"}

_FREEZING_PROGRAM = """
import asyncio, os, runpy
from loadbalancer.artifacts.backup.data_stream import DataTool

async def request(tool, command, *arguments, send=DataTool.request, **fields):
    while command == "copy-frozen" and os.path.exists(MARKER):
        await asyncio.sleep(0.05)
    await send(tool, command, *arguments, **fields)

def parse_message(tool, frame, parse=DataTool.parse_message):
    return {**parse(tool, frame), "is_consistent": False}

DataTool.request = request
DataTool.parse_message = parse_message
runpy.run_module("loadbalancer", run_name="__main__")
"""


@dataclass
class Writes:
    """The numbers that have been acknowledged, and the statuses of all responses."""

    acknowledged: list[str] = field(default_factory=list)
    statuses: set[int] = field(default_factory=set)

    def wait_for_more(self) -> None:
        enough = len(self.acknowledged) + 10
        eventually(lambda: len(self.acknowledged) >= enough, "writes are acknowledged")


@contextmanager
def write_steadily(lb: LoadBalancer) -> Iterator[Writes]:
    """Create the table, and have two clients write until the end of the block."""
    assert lb.call("PUT", "/", None, HOST).status == 200
    writes = Writes()
    numbers = count(1)
    is_over = threading.Event()

    def write() -> None:
        while not is_over.wait(0.05):
            number = str(next(numbers))
            try:
                status = lb.call("POST", f"/{number}", None, HOST).status
            except OSError:
                status = 0
            writes.statuses.add(status)
            if status == 200:
                writes.acknowledged.append(number)

    writers = [threading.Thread(target=write) for _ in range(2)]
    for writer in writers:
        writer.start()
    try:
        yield writes
    finally:
        is_over.set()
        for writer in writers:
            writer.join()


def back_up_under_writes(lb: LoadBalancer, directory: Path, times: int) -> dict[Path, set[str]]:
    """Return each backup with the numbers that were acknowledged before it began."""
    backups = {}
    mark = lb.mark()
    with write_steadily(lb) as writes:
        for number in range(times):
            writes.wait_for_more()
            file = directory / f"{number}.tar"
            backups[file] = set(writes.acknowledged)
            assert_succeeds(loadbalancer("backup", str(file), "--url", url_of(lb)))
        writes.wait_for_more()

    assert writes.statuses == {200}
    assert lb.logged(LogCode.REQUESTS_PAUSED, after=mark), "no backup has needed a freeze"
    lb.assert_not_logged(LogCode.REPLICA_DOWN, LogCode.REPLICA_LOAD_CHANGED, after=mark)
    return backups


def check_restores(lb: LoadBalancer, backups: dict[Path, set[str]], database: str, check: str) -> None:
    """Restore each backup on an empty server, and run the command `check` in the service `database`."""
    options: list[str] = []
    for file, acknowledged in backups.items():
        assert_succeeds(loadbalancer("restore", str(file), *options, "--url", url_of(lb)))
        options = ["--project", "shop", "--yes"]

        check_contents(lb, acknowledged)
        assert_succeeds(loadbalancer("run", "--url", url_of(lb), "--service", database, "--", *check.split()))


def check_contents(lb: LoadBalancer, acknowledged: set[str]) -> None:
    rows, files = lb.call("GET", "/contents", None, HOST).json
    assert acknowledged <= set(rows) <= set(files)


@contextmanager
def start_backup(lb: LoadBalancer, file: Path) -> "Iterator[subprocess.Popen[bytes]]":
    command = [sys.executable, "-m", "loadbalancer", "backup", str(file), "--url", url_of(lb)]
    with subprocess.Popen(command) as client:
        try:
            yield client
        finally:
            client.kill()


def force_freezes(lb: LoadBalancer, marker: Path) -> None:
    """Make a server that has yet to start freeze in each backup, and stay so while the file `marker` exists.

    On its own, a backup needs no freeze if one of its scans happens to fit between two writes.
    """
    lb.replace_program("-c", _FREEZING_PROGRAM.replace("MARKER", repr(str(marker))))
