"""A copy of a Compose project's desired state in the state directory.

No container uses the volumes that hold the state, so `docker volume prune` may delete them while the load
balancer is stopped. The state directory is a volume of the load balancer's container, which a prune spares.
"""

import asyncio
import os

from loadbalancer.api.defaults import get_state_folder
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from loadbalancer.util.private_files import explain_file_error, write_with_reserve

STATE_COPY_VARIABLE = "LOADBALANCER_STATE_COPY"
"""`up` sets this to 1. Elsewhere, a standby or a deliberate reset would make the copy stale."""

STATE_COPY_FOLDER = "documents"


class StateCopy:
    """Holds one text, or nothing unless `STATE_COPY_VARIABLE` is set. Methods may raise `BackendError`."""

    def __init__(self, fleet: str) -> None:
        self._is_enabled = os.environ.get(STATE_COPY_VARIABLE) == "1"
        self._file = get_state_folder() / STATE_COPY_FOLDER / fleet / "state.json"

    async def read(self) -> str:
        if not self._is_enabled:
            return ""
        try:
            return await asyncio.to_thread(self._file.read_text, "utf-8", "replace")
        except FileNotFoundError:
            return ""
        except OSError as error:
            raise self._make_error("read", error) from None

    async def write(self, text: str) -> None:
        if not self._is_enabled:
            return
        try:
            await asyncio.to_thread(write_with_reserve, self._file, text.encode())
        except OSError as error:
            raise self._make_error("write", error) from None

    def _make_error(self, action: str, error: OSError) -> BackendError:
        reason = explain_file_error(self._file, error)
        return BackendError(f"cannot {action} {self._file}: {reason}", code=ErrorCode.STORAGE_ERROR)
