"""Runs the `health-command` of a worker process."""

import os
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.process.shim import kill_session
from loadbalancer.backends.process.spawn import ChildProcess
from loadbalancer.config.values.command_line import mask_program
from loadbalancer.errors import BackendError
from loadbalancer.fleet.rules import exit_reasons

MAX_OUTPUT_BYTES = 4096
"""How much of the end of the command's output is read."""


async def run_health_command(argv: Sequence[str], environ: Mapping[str, str], folder: Path | None) -> str:
    """Run a health command in a worker's environment and directory. See `InstanceInspector.check_health`."""
    try:
        with tempfile.TemporaryFile() as output:
            try:
                process = ChildProcess(argv, environ, output.fileno(), folder=folder)
            except (FileNotFoundError, PermissionError) as error:
                return f"cannot run '{mask_program(argv[0])}': {error.strerror}"
            try:
                status = await process.wait()
            finally:
                kill_session(process.pid)
                await process.wait()
            output.seek(max(0, output.seek(0, os.SEEK_END) - MAX_OUTPUT_BYTES))
            return exit_reasons.describe_health_result(status, output.read())
    except OSError as error:
        raise BackendError(
            f"cannot run the health-command: {error.strerror}", code=ErrorCode.COMMAND_NOT_EXECUTABLE
        ) from error
