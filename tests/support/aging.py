"""Repeats the ordinary events of a server's life, and finds what grows with their number."""

import json
import os
import re
import time
from collections import Counter
from collections.abc import Callable
from contextlib import chdir
from pathlib import Path

from loadbalancer.api.log_codes import LogCode
from tests.support.census import sitecustomize as census
from tests.support.folders import write_files
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, loadbalancer
from tests.support.workers import get_worker_pids

ROUNDS = 3
"""The counts after this many rounds are compared with those after three times as many."""

MIN_GROWTH = 2 * ROUNDS - 1

IGNORED_TYPES = (
    # Libraries fill their caches with these.
    r"builtins\.(?!frame|traceback)|weakref\.|re\.|types\.",
    # One object that is left in a variable has several of these. A leak also shows in their owner's type.
    r"prometheus_client\.|collections\.deque|_thread\.",
    # The samples of the last minutes are still filling their windows.
    r"loadbalancer\.telemetry\.rates\.|collections\.Counter",
    # This cache has an entry for each host, up to a limit.
    r"loadbalancer\.proxy\.message\.request\.RequestInfo",
)


class AgingServer:
    """A load balancer with one site. A subclass says how a version gets its code, and how a replica dies."""

    def __init__(self, folder: Path, name: str, *options: str) -> None:
        self.folder, self.name = folder, name
        (folder / "census").mkdir()
        env = {
            "PYTHONPATH": str(Path(census.__file__).parent),
            census.FOLDER_VARIABLE: str(folder / "census"),
            "XDG_STATE_HOME": str(folder / "state"),
        }
        self.lb = LoadBalancer("--empty", "--host", "127.0.0.1", *options, replicas=None, env=env)

    def prepare_site(self, label: str) -> dict:
        """Create the code of a new version, and return the keys that deploy it."""
        raise NotImplementedError

    def prepare_preview(self, label: str) -> dict:
        raise NotImplementedError

    def kill(self, replica_id: str) -> None:
        raise NotImplementedError

    def list_failures(self) -> list[Callable[[str], None]]:
        """Return one or two functions that make the replica with a given ID fail."""
        return [self.kill]

    def count_outside(self) -> dict[str, int]:
        """Count what the backend holds outside the load balancer's processes and files."""
        return {}

    def run(self, *arguments: str, status: int = 0, directory: str = "site") -> str:
        with chdir(self.folder / directory):
            result = loadbalancer(*arguments, "--url", f"http://127.0.0.1:{self.lb.port}")
        assert result.returncode == status, result.stdout + result.stderr
        return result.stdout

    def up(self, directory: str, service: str, keys: dict, status: int = 0) -> None:
        table = {"host": f"{service}.test", "replicas": 1, "keep-versions": 2, "bake": 0, "skew-window": 0}
        table |= {"stop-timeout": 1, "start-timeout": 90, "heartbeat-timeout": 20, **keys}
        lines = [f"[project]\nname = '{service}'\n[service.{service}]"]
        lines += [f"{key} = {json.dumps(value)}" for key, value in table.items()]
        write_files(self.folder / directory, {"lb.toml": "\n".join(lines)})
        self.run("up", status=status, directory=directory)

    def live_one_round(self, number: int) -> None:
        lb = self.lb
        cron = {"cron.report.schedule": "0 0 1 1 *", "cron.report.command": "echo done"}
        self.up("site", self.name, self.prepare_site(f"good{number}") | cron)
        self.up("site", self.name, self.prepare_site(f"bad{number}") | cron | {"command": "false"}, status=1)

        # A replica that has no hostname in the request gets a random one.
        before = set(lb.members())
        assert lb.call("POST", "/add", {"n": 2}).status == 200
        added = sorted(set(lb.members()) - before)

        for name, fail in zip(added, self.list_failures(), strict=False):
            mark = lb.mark()
            fail(lb.state()[name]["id"])
            lb.wait_for(LogCode.REPLICA_UP, after=mark, replica=name)

        for _ in range(20):  # A replica gets some of its series with its first request.
            assert lb.call("GET", "/home", headers={"Host": f"{self.name}.test"}).status == 200
        assert lb.call("DELETE", "/rm", {"n": 2, "hostnames": added}).status == 200

        self.run("cron", "run", "report")

        preview = f"{self.name}-pr{number}"
        self.up("preview", preview, self.prepare_preview(preview))
        assert lb.call("GET", "/home", headers={"Host": f"{preview}.test"}).status == 200
        self.run("down", directory="preview")
        self.run("forget", preview, directory="census")

    def count(self, is_settled=lambda counts: True) -> Counter:
        """Count when the idle connections have closed and `is_settled` accepts, or else after a timeout."""
        outside = Counter(self.count_outside())
        series = self.lb.call("GET", "/lb/metrics").body.splitlines()
        outside["metric series"] = sum(not line.startswith(b"#") for line in series)
        outside["files"] = sum(len(folders + files) for _, folders, files in os.walk(self.folder / "state"))

        deadline = time.monotonic() + WAIT_TIMEOUT
        while True:
            inside = self._count_in_processes()
            if (not inside["admin connections"] and is_settled(inside)) or time.monotonic() > deadline:
                return outside + inside
            time.sleep(1)

    def _count_in_processes(self) -> Counter:
        counts = Counter()
        for pid in (self.lb.process.pid, *get_worker_pids(self.lb)):
            file = self.folder / "census" / str(pid)
            os.kill(pid, census.SIGNAL)
            eventually(file.exists, "the process has counted its objects")
            counts.update(json.loads(file.read_text()))
            file.unlink()
        return counts

    def find_growth(self) -> dict[str, tuple[int, int]]:
        """Return each count that has grown by about one per round, or faster."""
        for number in range(ROUNDS):
            self.live_one_round(number)
        early = self.count()

        for number in range(ROUNDS, 3 * ROUNDS):
            self.live_one_round(number)

        # A timer, such as that of a connection attempt, may hold a removed replica for some seconds.
        return _compare(early, self.count(lambda late: not _compare(early, late)))


def _compare(early: Counter, late: Counter) -> dict[str, tuple[int, int]]:
    return {
        name: (early[name], count)
        for name, count in late.items()
        if count - early[name] >= MIN_GROWTH and not re.match("|".join(IGNORED_TYPES), name)
    }
