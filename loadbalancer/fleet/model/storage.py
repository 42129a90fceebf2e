"""The interface to the place where a desired state is saved: a file, Docker volumes or Swarm configs."""

from typing import Protocol

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BackendError


class StorageFullError(BackendError):
    """A write has failed for lack of space."""

    code = ErrorCode.STORAGE_ERROR


class StateCorruptedError(BackendError):
    """A state has been saved, but it cannot be read back."""

    code = ErrorCode.STATE_CORRUPTED


class StateStorage(Protocol):
    """Holds two copies of one text, which may contain secrets. A method that fails raises `BackendError`."""

    async def read_state(self) -> str:
        """Return the text that was last saved, even by another process, or "" if there is none.

        Raises:
            StateCorruptedError: The primary copy is damaged, or only the fallback copy is left.
        """

    async def read_fallback(self) -> str:
        """Return the fallback copy, or "" if none is readable. After an interrupted write, it is older than
        the primary copy.
        """
        return ""

    async def write_state(self, text: str) -> None:
        """Replace the saved text atomically, or delete it if `text` is empty."""

    @property
    def reset_command(self) -> str:
        """The shell command that deletes the saved text."""


class NullStorage(StateStorage):
    """The storage of a backend that saves nothing."""

    reset_command = ""

    async def read_state(self) -> str:
        return ""

    async def write_state(self, text: str) -> None:
        pass
