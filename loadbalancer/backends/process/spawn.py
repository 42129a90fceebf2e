"""Spawns a child process in about a millisecond, regardless of the load balancer's memory size.

The event loop spawns with `fork`, which copies the page tables and blocks all requests for 7 ms or more.
`subprocess` uses `vfork` as long as no Python code has to run in the child.
"""

import asyncio
import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from loadbalancer.backends.process.shim import start_process
from loadbalancer.util.capabilities import withhold_capabilities
from loadbalancer.util.libc import open_pidfd

POLL_INTERVAL_SECONDS = 0.05
"""Polling interval for a process's exit when no pidfd is available."""


class ChildProcess:
    """A child process, started in its own session.

    Args:
        output: The file descriptor for its stdout and stderr.
        folder: Its working directory, or None for the current one.

    Raises:
        OSError: The process cannot be started.
    """

    def __init__(
        self, argv: Sequence[str], environ: Mapping[str, str], output: int, folder: Path | None = None
    ) -> None:
        with withhold_capabilities():
            self._process = start_process(
                argv,
                environ,
                str(folder) if folder else None,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        self.pid = self._process.pid

    async def wait(self) -> int:
        """Wait for the process to exit, and return its exit status or the negated signal number."""
        while (status := self._process.poll()) is None:
            await self._wait_for_exit_event()
        return status

    async def _wait_for_exit_event(self) -> None:
        try:
            pidfd = open_pidfd(self.pid)
        except OSError:  # Needs Linux 5.3 and a free file descriptor.
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
            return
        loop, exited = asyncio.get_running_loop(), asyncio.Event()

        def on_readable() -> None:
            loop.remove_reader(pidfd)  # Otherwise this runs in every iteration until the task resumes.
            exited.set()

        try:
            loop.add_reader(pidfd, on_readable)
            await exited.wait()
        finally:
            loop.remove_reader(pidfd)
            os.close(pidfd)
