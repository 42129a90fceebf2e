"""Lock files that tell a restarted load balancer which jobs were interrupted, and when they have exited.

After a crash, the shim gives a job its grace period, and the next load balancer may be up much sooner. A
second migration must not start while the first one still runs. Each job therefore inherits a locked file next
to the state file. The kernel releases the lock when the job exits.
"""

import asyncio
import fcntl
import glob
import os
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from loadbalancer.backends.interrupted_jobs import log_interrupted_job
from loadbalancer.backends.process.shim import KILL_TIMEOUT_SECONDS
from loadbalancer.util import private_files

POLL_INTERVAL_SECONDS = 0.05


class JobLocks:
    """The lock files of one service's jobs. Without a `state_file`, there are none."""

    def __init__(self, state_file: Path | None) -> None:
        self._prefix = f"{state_file.with_suffix('')}.job-" if state_file else ""
        self._leftovers: dict[Path, float] = {}
        """Maps the files of an earlier run to the event loop time by which their jobs have been killed."""

    def find_leftovers(self, adopted: Collection[str]) -> None:
        """Log the jobs that were running when the previous load balancer was killed, except for those whose
        hostnames are in `adopted`.
        """
        if not self._prefix:
            return

        now = asyncio.get_running_loop().time()
        for path in map(Path, glob.glob(f"{glob.escape(self._prefix)}*")):
            if (hostname := str(path).removeprefix(self._prefix)) in adopted:
                continue
            with suppress(OSError):
                grace = path.read_bytes()
                log_interrupted_job(hostname)
                self._leftovers[path] = now + (int(grace) if grace.isdigit() else 0) + KILL_TIMEOUT_SECONDS
        self.remove_finished()

    def remove_finished(self) -> None:
        """Remove the files of an earlier run whose jobs have exited.

        A daemon that a job has started may hold the lock forever, so a file also expires.
        """
        for path, deadline in list(self._leftovers.items()):
            if asyncio.get_running_loop().time() >= deadline or not _is_locked(path):
                del self._leftovers[path]
                with suppress(OSError):
                    path.unlink()

    async def wait_for_leftovers(self) -> None:
        """Wait until the jobs of an earlier run have exited."""
        while True:
            self.remove_finished()
            if not self._leftovers:
                return
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    @contextmanager
    def create(self, hostname: str, grace: float) -> Iterator[tuple[int, ...]]:
        """Create a job's file, and yield the descriptors that its process must inherit. If the block fails,
        the file is removed.
        """
        fds: tuple[int, ...] = ()
        with ExitStack() as stack:
            if self._prefix:
                with suppress(OSError):  # `run` must work on a full disk, where it may be the remedy.
                    private_files.make_folder(Path(self._prefix).parent)
                    fd = os.open(self._prefix + hostname, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
                    stack.callback(os.close, fd)
                    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    fds = (fd,)
                    os.write(fd, b"%d" % grace)
            try:
                yield fds
            except BaseException:
                self.remove(hostname)
                raise

    def remove(self, hostname: str) -> None:
        """Remove the file of a job that has exited."""
        if self._prefix:
            with suppress(OSError):
                os.unlink(self._prefix + hostname)


def _is_locked(path: Path) -> bool:
    try:
        with path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
