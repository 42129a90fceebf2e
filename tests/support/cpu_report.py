"""A pytest plugin that prints the CPU time of a run, and of its costliest files and shared fixtures.

The times include child processes. They exclude orphans, and whatever a Docker Engine or its containers do.
"""

import os
import time
from collections import defaultdict
from collections.abc import Generator
from typing import Any

import pytest

from loadbalancer.backends.procfs import read_stat_fields

DEFAULT_ROWS = 5
"""The length of each list, unless `--durations` sets another."""


class CpuReport:
    """Measures in each process that runs tests, and adds up the results in the one that prints."""

    def __init__(self) -> None:
        self._seconds: defaultdict[tuple[str, str], float] = defaultdict(float)
        """The CPU time by the title of a list and the name of its row."""
        self._file_start = 0.0
        self._worker_seconds = 0.0
        self._unrelated_pids: set[str] = set()

    def _read_cpu_seconds(self) -> float:
        """Return the CPU time of this process and its descendants."""
        # Reading every process of the machine each time would add seconds to a run.
        pids = set(filter(str.isdigit, os.listdir("/proc")))
        processes = {pid: read_stat_fields(pid) for pid in pids - self._unrelated_pids}

        family = [str(os.getpid())]
        for parent in family:
            family.extend(pid for pid, fields in processes.items() if fields and fields[1] == parent)
        self._unrelated_pids = pids.difference(family)

        ticks = sum(int(field) for pid in family for field in processes.get(pid, [])[11:15])
        return ticks / os.sysconf("SC_CLK_TCK")

    def pytest_collection_finish(self) -> None:
        self._file_start = self._read_cpu_seconds()
        self._seconds["folders", "(startup and collection)"] = self._file_start

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> Generator[None, object, object]:
        result = yield

        # A measurement takes longer than many tests, so there is only one for each file.
        if nextitem is None or nextitem.path != item.path:
            now = self._read_cpu_seconds()
            path = item.nodeid.partition("::")[0]
            self._seconds["files", path] += now - self._file_start
            self._seconds["folders", "/".join(path.split("/")[:-1][:3])] += now - self._file_start
            self._file_start = now
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[Any]) -> Generator[None, object, object]:
        module = fixturedef.func.__module__
        if fixturedef.scope == "function" or not module.startswith("tests."):
            return (yield)

        start = self._read_cpu_seconds()
        try:
            return (yield)
        finally:
            name = f"{module}.{fixturedef.argname}"
            self._seconds["setups of shared fixtures", name] += self._read_cpu_seconds() - start

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if hasattr(session.config, "workeroutput"):
            session.config.workeroutput["cpu_report"] = self._read_cpu_seconds(), dict(self._seconds)

    def pytest_testnodedown(self, node: Any) -> None:
        # A process that has crashed leaves no output.
        total, rows = getattr(node, "workeroutput", {}).get("cpu_report", (0, {}))
        self._worker_seconds += total
        for key, seconds in rows.items():
            self._seconds[key] += seconds

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        lists = defaultdict(list)
        for (title, name), seconds in self._seconds.items():
            if seconds >= 1:
                lists[title].append((seconds, name))

        # As in pytest's own list, `--durations=0` asks for all rows.
        durations = terminalreporter.config.getoption("durations")
        limit = DEFAULT_ROWS if durations is None else durations or None
        for title, rows in lists.items():
            terminalreporter.write_sep("-", f"CPU time of the costliest {title}")
            for seconds, name in sorted(rows, reverse=True)[:limit]:
                terminalreporter.write_line(f"{seconds:7.1f} s  {name}")

        if self._worker_seconds:
            total = time.process_time() + self._worker_seconds
        else:
            total = self._read_cpu_seconds()
        terminalreporter.write_line(f"{total:.0f} CPU seconds")
