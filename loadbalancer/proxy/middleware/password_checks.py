"""Schedules the bcrypt checks of `--basic-auth`, which take 50 ms or more and which any client can trigger.

- Requests with the same credentials share one check. The check continues after a timeout or a disconnect, so
  that the next request can use its result.
- Only one check per client runs at a time, so a brute-force attack delays other clients by at most one check.
- The cache of verified passwords responds instantly, which would let an attacker test guesses without waiting
  for bcrypt. Every cache miss therefore stays pending until bcrypt has run or the check has expired. A client
  with many pending checks must also queue for the cache.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import structlog

from loadbalancer.api.log_codes import LogCode

Credentials = tuple[bytes, bytes]

MAX_CACHE_MISSES = 16
"""Once a client has this many pending password checks, its requests must queue even if their credentials are
cached. This stops an attacker from testing guesses against the cache.
"""

MAX_PENDING_CHECKS = 256
"""Maximum number of pending password checks per client address. The limit is high because a whole office may
share one address.
"""

_EXECUTOR = ThreadPoolExecutor(1, "passwords")
"""The thread that runs bcrypt. All services share it, so that password guessing uses at most one core."""

log = structlog.get_logger(__name__)


class PasswordCheck:
    """The pending verification of one username and password."""

    def __init__(self, credentials: Credentials) -> None:
        self.credentials = credentials
        self.clients: set[str] = set()
        self.task: asyncio.Task[None] | None = None
        self.expiry: asyncio.TimerHandle | None = None
        self._is_valid: bool | None = None
        self._finished = asyncio.Event()
        self._resume_lock = asyncio.Lock()

    def set_result(self, is_valid: bool | None) -> None:
        self._is_valid = is_valid
        self._finished.set()

    async def wait(self, timeout: float) -> bool | None:
        """Return whether the credentials are valid, or None if that is not known within the timeout."""
        with suppress(TimeoutError):
            # Hundreds of requests may share a check. The lock resumes one per event loop iteration.
            async with asyncio.timeout(timeout), self._resume_lock:
                await self._finished.wait()
        return self._is_valid


class PasswordCheckQueue:
    """The pending password checks of one service, in a queue for each client.

    Args:
        is_cached: Returns whether credentials are already known to be valid.
        verify: Verifies credentials and caches valid ones. It runs in a thread.
        lifetime: Seconds after which an unfinished check is dropped. The time restarts when another request
            joins the check, and when the check reaches the front of a queue.
    """

    def __init__(
        self,
        is_cached: Callable[[bytes, bytes], bool],
        verify: Callable[[bytes, bytes], bool],
        lifetime: float,
    ) -> None:
        self._lifetime = lifetime
        self._is_cached, self._verify = is_cached, verify
        self._checks: dict[Credentials, PasswordCheck] = {}
        self._queues: dict[str, dict[Credentials, PasswordCheck]] = {}

    def may_use_cache(self, client: str) -> bool:
        """Return whether a client has few enough pending checks to look up its credentials in the cache
        without queueing. If the lookup fails, the caller must call `add`.
        """
        return len(self._queues.get(client, ())) < MAX_CACHE_MISSES

    def add(self, client: str, credentials: Credentials) -> PasswordCheck | None:
        """Queue a password check for a client and return it, or return None if the client's queue is full. A
        pending check of the same credentials is reused.
        """
        queue = self._queues.setdefault(client, {})
        if len(queue) >= MAX_PENDING_CHECKS and credentials not in queue:
            return None
        check = self._checks.get(credentials) or PasswordCheck(credentials)
        self._checks[credentials] = queue[credentials] = check
        check.clients.add(client)
        self._reset_expiry(check)
        self._start_next(client)
        return check

    def _start_next(self, client: str) -> None:
        check = next(iter(self._queues[client].values()), None)
        if check is None:
            del self._queues[client]
        elif check.task is None:
            # Without a new deadline, a series of expiring checks would consult the cache at no cost.
            self._reset_expiry(check)
            check.task = asyncio.create_task(self._run(check), name="password check")

    async def _run(self, check: PasswordCheck) -> None:
        loop, is_valid = asyncio.get_running_loop(), None
        try:
            is_valid = self._is_cached(*check.credentials) or await loop.run_in_executor(
                _EXECUTOR, self._verify, *check.credentials
            )
        except Exception:
            log.exception("password check failed", code=LogCode.INTERNAL_ERROR)
        self._finish(check, is_valid)

    def _reset_expiry(self, check: PasswordCheck) -> None:
        if check.expiry is not None:
            check.expiry.cancel()
        check.expiry = asyncio.get_running_loop().call_later(self._lifetime, self._expire, check)

    def _expire(self, check: PasswordCheck) -> None:
        if check.task is not None:
            check.task.cancel()
        self._finish(check, None)

    def _finish(self, check: PasswordCheck, is_valid: bool | None) -> None:
        if check.expiry is not None:
            check.expiry.cancel()
        check.set_result(is_valid)
        del self._checks[check.credentials]
        for client in check.clients:
            del self._queues[client][check.credentials]
            self._start_next(client)
