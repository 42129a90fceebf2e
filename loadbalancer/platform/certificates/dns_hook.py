"""Publishes the TXT records of DNS-01 challenges through the user's program (`--acme-dns-command`).

The program is called as `COMMAND present NAME VALUE` and `COMMAND cleanup NAME VALUE`, like a program for the
`exec` provider of lego. It must not return from `present` before the name servers have the record.

A record's value is stored before `present` runs, and is forgotten after `cleanup` has run. Whichever load
balancer holds the order lock next can therefore remove a record that a killed one left behind.

The program waits for the record to propagate, and the load balancer does not, because only the program knows
the DNS provider. Our resolver may also see other records than the CA does, as with split-horizon DNS.
"""

import asyncio
import os
import signal
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import IO, Literal

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.values.command_line import mask_program
from loadbalancer.platform.certificates.schedule import IssuanceError, IssuanceFailure
from loadbalancer.proxy.tls.certificate import strip_wildcard
from loadbalancer.proxy.tls.storage import CertificateStorage, CertificateStorageError
from loadbalancer.util.tasks import BackgroundTasks

SHUTDOWN_CLEANUP_SECONDS = 5.0
"""How long a shutdown waits for `cleanup`. A record that takes longer is removed after the next start."""

KILL_WAIT_SECONDS = 1.0
"""How long to wait for a killed program. One that `sudo` runs as another user cannot be killed."""

MAX_OUTPUT_BYTES = 64 * 1024
"""How much of the end of a failed program's output is kept."""

HookAction = Literal["present", "cleanup"]

log = structlog.get_logger(__name__)


def get_record_name(subject: str) -> str:
    """Return the fully qualified name of the TXT record that validates a host (RFC 8555, section 8.4)."""
    return f"_acme-challenge.{strip_wildcard(subject)}."


class DnsHook:
    """Runs the `--acme-dns-command`. Create it in the event loop.

    Args:
        argv: The program and its first arguments.
        timeout: The seconds after which a run of the program is killed.
    """

    def __init__(self, argv: Sequence[str], timeout: float, storage: CertificateStorage) -> None:
        self._argv = argv
        self._timeout = timeout
        self._storage = storage
        self._loop = asyncio.get_running_loop()
        self._sessions: dict[str, BackgroundTasks] = {}
        """The running `present` command, if any, of each subject that has an open session."""

    @asynccontextmanager
    async def open_session(self, subject: str) -> AsyncIterator[None]:
        """Allow `present` for a subject during a `with` block, and remove the subject's record before and
        after it. The caller must hold the subject's order lock.

        Raises:
            CertificateStorageError: The stored value of the record cannot be deleted.
        """
        try:
            await self._clean_up(subject)
            self._sessions[subject] = BackgroundTasks(IssuanceError, CertificateStorageError)
            try:
                yield
            finally:
                await self._sessions.pop(subject).cancel()
            await self._clean_up(subject)
        finally:
            # A record is still stored only after an exception, which is usually the cancellation at shutdown.
            with suppress(TimeoutError, CertificateStorageError):
                async with asyncio.timeout(SHUTDOWN_CLEANUP_SECONDS):
                    await self._clean_up(subject)

    def present(self, subject: str, value: str) -> None:
        """Publish a subject's TXT record until its session ends. This blocks, so call it from the order's
        thread.

        Raises:
            IssuanceError: The program failed, or the session has ended.
            CertificateStorageError: The value cannot be stored, so the program did not run.
        """
        asyncio.run_coroutine_threadsafe(self._present_in_session(subject, value), self._loop).result()

    async def _present_in_session(self, subject: str, value: str) -> None:
        # A thread cannot be cancelled, so its order can get here after a shutdown has begun.
        session = self._sessions.get(subject)
        if session is None:
            raise IssuanceError("the order was cancelled")
        self._storage.save_dns_record(subject, value)
        await session.start(self._run("present", subject, value), f"certificate of {subject}")

    async def _clean_up(self, subject: str) -> None:
        value = self._storage.load_dns_record(subject)
        if not value:
            return

        try:
            await self._run("cleanup", subject, value)
        except IssuanceError as error:
            # There is no retry: many programs fail for good if `present` never created the record.
            log.warning(
                "DNS record not removed",
                code=LogCode.DNS_CLEANUP_FAILED,
                host=subject,
                reason=str(error),
                reason_code=error.code,
                remedy=f"delete the TXT record {get_record_name(subject)} with the value {value}",
            )

        self._storage.delete_dns_record(subject)

    async def _run(self, action: HookAction, subject: str, value: str) -> None:
        """Run the program, and raise `IssuanceError` unless it exits with status 0 in time."""
        argv = [*self._argv, action, get_record_name(subject), value]
        try:
            # Unlike a pipe, a file needs no reader, and a child that keeps it open delays nothing.
            with tempfile.TemporaryFile() as output:
                status = await _run_process_group(argv, output, self._timeout)
                if status == 0:
                    return
                output_hint = self._save_output(action, subject, output)
        except OSError as error:
            raise IssuanceError(
                f"cannot run the --acme-dns-command '{mask_program(argv[0])}': {error.strerror}",
                code=IssuanceFailure.DNS_COMMAND_FAILED,
            ) from None

        code = IssuanceFailure.DNS_COMMAND_FAILED
        if status is None:
            code = IssuanceFailure.DNS_COMMAND_TIMEOUT
            outcome = f"did not finish within {self._timeout:g} s (--acme-dns-timeout)"
        elif status < 0:
            outcome = f"was killed by signal {-status}"
        else:
            outcome = f"exited with status {status}"
        raise IssuanceError(f"the --acme-dns-command for `{action}` {outcome}; {output_hint}", code=code)

    def _save_output(self, action: HookAction, subject: str, output: IO[bytes]) -> str:
        """Keep the end of a failed program's output in a private file, and return a clause that names it.

        The output stays out of the error, which reaches the log and the webhook, because API clients often
        print their credentials when they fail.
        """
        size = output.seek(0, os.SEEK_END)
        if not size:
            return "it printed nothing"
        output.seek(max(0, size - MAX_OUTPUT_BYTES))
        try:
            file = self._storage.save_hook_output(subject, action, output.read(MAX_OUTPUT_BYTES))
        except CertificateStorageError as error:
            return f"its output is lost: {error}"
        return f"its output is in {file}"


async def _run_process_group(argv: Sequence[str], output: IO[bytes], timeout: float) -> int | None:
    """Run a program, and return its exit status, or None after `timeout` seconds. However this call ends, it
    kills the program's process group, so that no child can change the record later.

    Raises:
        OSError: The program cannot be started.
    """
    starting = asyncio.create_task(
        asyncio.create_subprocess_exec(
            *argv, stdin=asyncio.subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
    )
    try:
        # A cancelled start would kill only the program, which may already have children.
        return await _wait_for_exit(await asyncio.shield(starting), timeout)
    finally:
        process = await starting
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
        await _wait_for_exit(process, KILL_WAIT_SECONDS)


async def _wait_for_exit(process: asyncio.subprocess.Process, timeout: float) -> int | None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await process.wait()
    return process.returncode
