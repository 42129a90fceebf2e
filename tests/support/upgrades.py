"""An installation that can be upgraded from an earlier release, and can return to it."""

from pathlib import Path

from tests.support.releases import BEFORE_2_0, ROOT, Installation

FAIL_BEFORE_SERVING = """
import asyncio
from loadbalancer.app.hot_restart.lifecycle import ProcessLifecycle
from loadbalancer.errors import BackendError
from loadbalancer.platform.control import state_upgrade

async def fail(self):
    # By then, the services run, and an upgrade that did not wait would have been committed.
    await asyncio.sleep(8 * state_upgrade.POLL_SECONDS)
    raise BackendError("out of luck")

ProcessLifecycle.mark_serving = fail
"""


def kill_before_write(number: int) -> str:
    """Return a fault that kills the load balancer before it writes a state file for the given time."""
    return f"""
import itertools, os, signal
from loadbalancer.util import private_files

write, counter = private_files.write_atomically, itertools.count(1)

def write_or_die(file, data):
    if ".json" in file.name and not file.name.startswith("config-") and next(counter) == {number}:
        os.kill(os.getpid(), signal.SIGKILL)
    write(file, data)

private_files.write_atomically = write_or_die
"""


class SwitchedInstallation:
    """One path at which either release is installed, as pip would. It begins with the earlier one."""

    def __init__(self, folder: Path, commit: str = BEFORE_2_0) -> None:
        self.earlier = Installation(commit, folder / "release")
        self._link = folder / "installed"
        self._faults = folder / "faults"
        self._faults.mkdir()

        self.env = {**self.earlier.env, "PYTHONPATH": f"{self._faults}:{self._link}"}
        """The variables with which Python imports what is installed."""
        self.downgrade()

    def upgrade(self, fault: str = "") -> None:
        """Install the current code. Each of its processes first runs the script `fault`."""
        self._install(ROOT, fault)

    def downgrade(self, other: Installation | None = None) -> None:
        """Install the earlier release again, or another one."""
        self._install(Path((other or self.earlier).env["PYTHONPATH"]), "")

    def _install(self, target: Path, fault: str) -> None:
        (self._faults / "sitecustomize.py").write_text(fault)
        self._link.unlink(missing_ok=True)
        self._link.symlink_to(target)
