"""Saves a desired state in a file that only its owner can read."""

import asyncio
import errno
import locale
from pathlib import Path

from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.storage import StateStorage, StorageFullError
from loadbalancer.util import private_files


class FileStorage(StateStorage):
    """The storage of the process backend."""

    def __init__(self, file: Path) -> None:
        self._file = file

    async def read_state(self) -> str:
        try:
            return _decode(self._file.read_bytes())
        except FileNotFoundError:
            return ""
        except OSError as error:
            raise BackendError(
                f"cannot read {self._file}: {private_files.explain_file_error(self._file, error)}",
                code=ErrorCode.STORAGE_ERROR,
            ) from None
        except UnicodeDecodeError as error:
            raise BackendError(f"cannot read {self._file}: {error}", code=ErrorCode.STATE_CORRUPTED) from None

    async def write_state(self, text: str) -> None:
        write_task = asyncio.ensure_future(
            asyncio.to_thread(private_files.write_with_reserve, self._file, text.encode())
        )
        try:
            await asyncio.shield(write_task)
        except OSError as error:
            message = f"cannot write {self._file}: {private_files.explain_file_error(self._file, error)}"
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise StorageFullError(message) from None
            raise BackendError(message, code=ErrorCode.STORAGE_ERROR) from None
        finally:
            # A thread cannot be cancelled. Without this wait, it could overwrite the next state.
            await asyncio.wait({write_task})

    @property
    def reset_command(self) -> str:
        return f"rm {self._file}"


def _decode(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:  # Releases before 1.0.0 used the locale's encoding.
        return data.decode(locale.getencoding())
