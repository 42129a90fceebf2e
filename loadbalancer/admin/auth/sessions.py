"""Dashboard sessions and login throttling. A session lets a browser authenticate with a cookie instead of the
admin token.

A session is a string of the form `EXPIRES.SECRET`. Each session has a file in the session folder and is valid
only while that file exists. Sessions therefore survive a restart and are shared by load balancers that use
the same folder. If the file is missing, the user has to sign in again, so losing state can never revive a
revoked session.

The file is empty. Its name contains an HMAC-SHA-256 (RFC 2104) of the session, keyed by the admin token. The
folder therefore reveals no session, and changing the token invalidates all sessions.
"""

import hmac
import os
import re
from collections import OrderedDict, deque
from collections.abc import Callable
from pathlib import Path

import structlog

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.errors import LoadBalancerError
from loadbalancer.net.client_identity import group_address
from loadbalancer.util.private_files import make_folder

SESSION_COOKIE = "lb_session"
SESSION_TTL_SECONDS = 12 * 3600
"""Time from sign-in until a dashboard session expires."""

MAX_SESSIONS = 1000
"""Maximum number of concurrent dashboard sessions. The oldest session is evicted first."""

MAX_LOGIN_BURST = 10
"""Number of failed logins in quick succession after which a client address is throttled."""

LOGIN_REFILL_SECONDS = 6.0
"""Time that a throttled client address must wait for each further login attempt."""

MAX_TRACKED_ADDRESSES = 10_000
"""Maximum number of client addresses whose failed logins are remembered. The address that failed least
recently is evicted first.
"""

_SESSION_PATTERN = re.compile(r"([0-9]{1,12})\.[A-Za-z0-9_-]+")

log = structlog.get_logger(__name__)


class SessionStore:
    """Creates, validates and revokes dashboard sessions, keeping one empty file for each session.

    Args:
        get_token: Returns the admin token.
        clock: Returns the Unix time in seconds.
        secret: Returns a new random alphanumeric string on each call.
        folder: Holds the session files. While it is not writable, new sessions are kept in memory only.
    """

    def __init__(
        self,
        get_token: Callable[[], bytes],
        clock: Callable[[], float],
        secret: Callable[[], str],
        folder: Path,
    ) -> None:
        self._get_token = get_token
        self._clock = clock
        self._new_secret = secret
        self._folder = folder
        self._memory_only: deque[Path] = deque(maxlen=MAX_SESSIONS)

    def create(self) -> str:
        """Create a session that lasts `SESSION_TTL_SECONDS`, and return the value for the session cookie."""
        session = f"{int(self._clock()) + SESSION_TTL_SECONDS}.{self._new_secret()}"
        try:
            make_folder(self._folder)
            self._prune()
            self._get_path(session).touch(0o600)
        except OSError as error:
            log.info(
                "session not saved; it will not survive a restart",
                code=LogCode.SESSION_NOT_PERSISTED,
                reason=str(error),
            )
            self._memory_only.append(self._get_path(session))
        return session

    def is_valid(self, session: str) -> bool:
        """Return whether a session was issued under the current admin token and has neither expired nor been
        revoked.
        """
        if not self._is_unexpired(session):
            return False
        file = self._get_path(session)
        return file in self._memory_only or os.path.exists(file)

    def revoke(self, session: str) -> None:
        """Revoke a session by deleting its file or in-memory entry. An invalid session is ignored.

        Raises:
            LoadBalancerError: The session file cannot be deleted, so the session remains valid.
        """
        if not self.is_valid(session):
            return
        file = self._get_path(session)
        if file in self._memory_only:
            self._memory_only.remove(file)
            return
        try:
            file.unlink(missing_ok=True)
        except OSError as error:
            raise LoadBalancerError(
                f"cannot sign out because {self._folder} is not writable: {error.strerror}",
                code=ErrorCode.STORAGE_ERROR,
            ) from None

    def _is_unexpired(self, text: str) -> bool:
        """Return whether a session, or the name of a session file, is well-formed and has not expired."""
        match = _SESSION_PATTERN.fullmatch(text)
        return match is not None and int(match[1]) > self._clock()

    def _get_path(self, session: str) -> Path:
        key = hmac.digest(self._get_token(), b"loadbalancer: session of the page", "sha256")
        mac = hmac.digest(key, session.encode(), "sha256")
        return self._folder / f"{session.partition('.')[0]}.{mac.hex()}"

    def _prune(self) -> None:
        newest_first = sorted(os.listdir(self._folder), reverse=True)
        for rank, name in enumerate(newest_first, start=1):
            if rank >= MAX_SESSIONS or not self._is_unexpired(name):
                (self._folder / name).unlink(missing_ok=True)


class LoginThrottle:
    """Rate-limits failed logins per client: an initial burst, then one every `LOGIN_REFILL_SECONDS`.

    `group_address` decides which addresses count as one client.

    Args:
        clock: Returns the time in seconds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._refilled_at: OrderedDict[str, float] = OrderedDict()
        """Maps each client address to the time at which it will again have all `MAX_LOGIN_BURST` login
        attempts.
        """

    def get_retry_after(self, address: str) -> float:
        """Return the seconds until a client address may attempt another login, or 0 if it may do so now."""
        refilled_at = self._refilled_at.get(group_address(address), 0.0)
        return max(0.0, refilled_at - (MAX_LOGIN_BURST - 1) * LOGIN_REFILL_SECONDS - self._clock())

    def record_failure(self, address: str) -> None:
        client = group_address(address)
        self._refilled_at[client] = (
            max(self._refilled_at.get(client, 0.0), self._clock()) + LOGIN_REFILL_SECONDS
        )
        self._refilled_at.move_to_end(client)
        while len(self._refilled_at) > MAX_TRACKED_ADDRESSES:
            self._refilled_at.popitem(last=False)
